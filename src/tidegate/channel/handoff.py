"""Ordered, bounded delivery of calls from other threads to a channel's event loop."""

from __future__ import annotations

import os
import threading
from collections import deque
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable


_SLICE: Final = 64
_MAX_PENDING: Final = 1_048_576

# One lock for all channels: a fork waits for it, so no child inherits a half-finished publish.
_LOCK: Final = threading.RLock()
if hasattr(os, "register_at_fork"):
    os.register_at_fork(
        before=_LOCK.acquire, after_in_parent=_LOCK.release, after_in_child=_LOCK.release
    )


class Handoff:
    """Runs calls in order on an event loop, or in the calling thread while there is no loop.

    One wake-up serves all queued calls. They run in slices, so consumers can read in between.

    Attributes:
        loop: where the calls run.
        lock: serializes calls while there is no open loop. Reentrant, because a finalizer or a
            diagnostic callback may publish.
    """

    __slots__ = ("_pending", "_run", "_scheduled", "lock", "loop")

    def __init__(self, run: Callable[[tuple[object, ...]], None]) -> None:
        self.loop: asyncio.AbstractEventLoop | None = None
        self.lock = _LOCK
        self._run = run
        self._pending: deque[tuple[object, ...]] = deque()
        self._scheduled = False

    def bind(self, loop: asyncio.AbstractEventLoop | None) -> None:
        """Switch to the caller's running loop, unless the current one is still running."""
        with self.lock:
            if self.loop is None or not self.loop.is_running():
                self.loop = loop
                self._scheduled = False
                while self._pending:
                    self._run(self._pending.popleft())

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
            if not self._scheduled:
                self._scheduled = True
                try:
                    self.loop.call_soon_threadsafe(self._drain)
                except RuntimeError:  # the loop has just closed
                    self.bind(None)
        return None

    def _drain(self) -> None:
        for _ in range(_SLICE):
            try:
                call = self._pending.popleft()
            except IndexError:
                self._scheduled = False
                break
            self._run(call)
        # Check the queue after clearing the flag: a thread that saw it set did not wake the loop.
        if self.loop is not None and (self._scheduled or self._pending):
            self._scheduled = True
            self.loop.call_soon(self._drain)
