"""Ordered, bounded delivery of calls from other threads to a channel's event loop."""

from __future__ import annotations

import os
import threading
from asyncio import _get_running_loop
from collections import deque
from time import sleep
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable


_SLICE: Final = 64
_MAX_PENDING: Final = 1_048_576

# A thread can submit calls faster than the loop runs them, and a flush of a million calls would
# block the loop for seconds. Beyond this lead, each call therefore pauses its thread.
_MAX_LEAD: Final = 8192
_PAUSE_SECONDS: Final = 0.001
_BLOCKED_SECONDS: Final = 0.1
"""A loop that has run no call for this long may be waiting for the thread. The thread then
pauses only once per slice."""

# One lock for all channels: a fork waits for it, so no child inherits a half-finished publish.
_LOCK: Final = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
    )


class Handoff:
    """Runs calls in order on an event loop, or in the calling thread while there is no loop.

    One wake-up serves all queued calls. They run in slices, so consumers can read in between.

    Args:
        run: runs one call.
        after_batch: called after each slice or flush.

    Attributes:
        loop: where the calls run.
        lock: serializes calls while there is no open loop. Reentrant, because a finalizer or a
            diagnostic callback may publish.
        is_scheduled: the loop will run a slice. Otherwise no call is waiting.
        slices: how many slices have started. The loop runs one per turn.
        in_batch: a slice or a flush is running.
        is_flushing: that batch is a flush.
        thread: the id of the thread that is in `run`; otherwise 0.
    """

    __slots__ = (
        "_after_batch",
        "_ahead",
        "_batch_size",
        "_flushed_after_slice",
        "_is_mid_burst",
        "_pending",
        "_ran_at",
        "_run",
        "in_batch",
        "is_flushing",
        "is_scheduled",
        "lock",
        "loop",
        "slices",
        "thread",
    )

    def __init__(
        self,
        run: Callable[[tuple[object, ...]], None],
        after_batch: Callable[[], None] = lambda: None,
    ) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.lock = _LOCK
        self.is_scheduled = False
        self.in_batch = False
        self.is_flushing = False
        self.slices = 0
        self.thread = 0
        self._run = run
        self._after_batch = after_batch
        self._pending: deque[tuple[object, ...]] = deque()
        self._batch_size = 0  # the calls that the running batch has started
        self._ahead = 0  # how many flushed calls would still be waiting for a slice
        self._ran_at = 0.0  # when the last batch ended
        self._is_mid_burst = False  # the next batch continues the burst of the last one
        self._flushed_after_slice = -1  # `slices` at the last flush

    @property
    def starts_burst(self) -> bool:
        """Whether the running call is the first since the loop last caught up with the threads."""
        return self._batch_size == 1 and not self._is_mid_burst

    def excuses_lag(self, beyond_ring: int) -> bool:
        """Return whether a consumer this many events behind the ring may only lack loop turns.

        It has had no turn for the running batch, nor for calls that a flush ran ahead of time.
        """
        return beyond_ring < self._ahead + self._batch_size

    def bind(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Switch to the caller's running loop, unless the current one is still running."""
        with self.lock:
            if self.loop is None or not self.loop.is_running():
                self.loop = loop
                self.is_scheduled = False
                self._ahead = 0
                while self._pending:
                    self._run_call(self._pending.popleft())
                    self._after_batch()

    def put(self, call: tuple[object, ...]) -> str | None:
        """Submit a call from any thread. Returns ``"queue_full"`` if it was dropped."""
        with self.lock:
            if self.loop is None or self.loop.is_closed():
                self._pending.append(call)
                self.bind(None)
                return None
            if len(self._pending) >= _MAX_PENDING:
                return "queue_full"
            self._pending.append(call)
            if not self.is_scheduled:
                self.is_scheduled = True
                try:
                    self.loop.call_soon_threadsafe(self._drain)
                except RuntimeError:  # the loop has just closed
                    self.bind(None)
        if len(self._pending) + self._ahead > _MAX_LEAD:
            self._let_loop_catch_up()
        return None

    def _let_loop_catch_up(self) -> None:
        is_loop_working = self.is_flushing or monotonic() < self._ran_at + _BLOCKED_SECONDS
        is_due = is_loop_working or len(self._pending) % _SLICE == 0
        if is_due and _get_running_loop() is None:
            sleep(_PAUSE_SECONDS)

    def will_run_calls(self) -> bool:
        """Return whether calls are waiting for a running loop."""
        return bool(self._pending) and self.loop is not None and self.loop.is_running()

    def flush(self) -> bool:
        """Run the calls that are waiting now, but no later ones. Do not call it during a batch.

        Returns false if they must be left to the loop, because it runs in another thread.
        """
        count = len(self._pending)
        if not count or self.loop is None:
            return True
        if self.loop.is_running() and _get_running_loop() is not self.loop:
            return False
        self._ahead = min(self._ahead + count, _MAX_PENDING)
        if self._flushed_after_slice == self.slices:
            self._is_mid_burst = True  # the loop has had no turn since that flush
        self._flushed_after_slice = self.slices
        self._run_batch(count, is_flush=True)
        return True

    def _drain(self) -> None:
        self.slices += 1
        unused = max(0, _SLICE - len(self._pending))
        try:
            self._run_batch(_SLICE, is_flush=False)
        finally:
            self._ahead = max(0, self._ahead - unused)
            # Clear the flag before the check: a thread that saw it set did not wake the loop.
            if not self._pending and not self._ahead:
                self.is_scheduled = False
            if self.loop is not None and (self.is_scheduled or self._pending):
                self.is_scheduled = True
                self.loop.call_soon(self._drain)

    def _run_batch(self, limit: int, *, is_flush: bool) -> None:
        self.is_flushing = is_flush
        try:
            self.in_batch = True
            for _ in range(limit):
                self._batch_size += 1
                try:
                    call = self._pending.popleft()
                except IndexError:
                    break
                self._run_call(call)
        finally:
            self._ran_at = monotonic()
            self._is_mid_burst = bool(self._pending)
            self.is_flushing = False
            self._batch_size = 0
            self.in_batch = False
        self._after_batch()

    def _run_call(self, call: tuple[object, ...]) -> None:
        self.thread = threading.get_ident()
        try:
            self._run(call)
        finally:
            self.thread = 0
