"""Hearing SIGTERM and SIGINT before the server does, and telling it later.

A server that is told to stop closes its door first, and an application's lifespan ends last: too
early and too late for streams. So their signals are heard here first, and passed on when all that
was to be done before has been done.
"""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import threading
import time
from multiprocessing import parent_process
from typing import TYPE_CHECKING, Any, Final, Protocol
from weakref import WeakKeyDictionary, ref

if TYPE_CHECKING:
    from collections.abc import Container
    from types import FrameType

__all__ = ["Drainable", "SignalChain", "chain_of_loop"]

_log = logging.getLogger("tidegate.stream")

_SIGNALS: Final = (signal.SIGTERM, signal.SIGINT)
_ECHO_SECONDS: Final = 1.0
"""Ctrl-C, and a service manager, tell a whole group of processes to stop. The parent of a worker
then tells it once more, within half a second: that is no second wish."""


class Drainable(Protocol):
    """What is to be done before a server stops."""

    def refuse(self) -> None:
        """Take in nothing new from now on."""

    async def drain(self) -> None:
        """End what there is; return when that is done."""

    def cut(self) -> None:
        """End it at once."""


class SignalChain:
    """What one event loop does about SIGTERM and SIGINT before the former handlers hear of them.

    The first signal drains all that was added, at the same time, and then the former handler gets
    it. A second one cuts what is left, and goes straight through. It stands in front of
    the handlers only while it has something to drain, and only in the main thread.

    Args:
        loop: whose.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        # Weak: the table of chains must not keep it alive.
        self._loop_ref = ref(loop)
        self._drains: dict[Drainable, None] = {}
        self._chained: dict[int, tuple[Any, Any]] = {}
        self._wakeups: _Wakeups | None = None
        self._task: asyncio.Task[None] | None = None
        self._signalled_at: float | None = None
        self._over = False
        self._forced = False

    def add(self, drain: Drainable) -> None:
        """Drain something when a signal comes."""
        if not self._drains and threading.current_thread() is threading.main_thread():
            for number in _SIGNALS:
                self._chain(number)
        self._drains[drain] = None

    def remove(self, drain: Drainable) -> None:
        """Forget it; with the last one the former handlers come back."""
        self._drains.pop(drain, None)
        if self._drains or self._over:
            return
        self._over = True
        if self._wakeups is not None:
            self._wakeups.release()
        for number, (handler, former) in self._chained.items():
            # Somebody may have chained in front of us: then ours stays, and passes on.
            if signal.getsignal(number) is handler:
                signal.signal(number, former)
        loop = self._loop_ref()
        if loop is not None and _chains.get(loop) is self:
            del _chains[loop]

    async def settled(self) -> None:
        """Return when no signal is being obeyed."""
        if self._task is not None:
            await self._task

    def guard(self) -> None:
        """Keep signals from handlers that the event loop calls by itself; called with its streams.

        It has to be done while the loop runs that serves: some servers run it several times.
        """
        loop = self._loop_ref()
        if loop is None or self._over or self._signalled_at is not None:
            return
        if not any(_is_loop_handler(former, loop) for _, former in self._chained.values()):
            return
        if self._wakeups is None or not self._wakeups.in_place:
            self._wakeups = _Wakeups(loop, self._chained)

    # -- the handlers ----------------------------------------------------------------------

    def _chain(self, number: int) -> None:
        former = signal.getsignal(number)
        # None: a handler that Python cannot call, and could not put back. Ignored
        # signals stay ignored: whoever started the process wants it so.
        if former is None or former is signal.SIG_IGN:
            return

        def handler(number: int, frame: FrameType | None) -> None:
            self._on_signal(number, frame)

        self._chained[number] = (handler, former)
        signal.signal(number, handler)

    def _on_signal(self, number: int, frame: FrameType | None) -> None:
        # Between two bytecodes of the main thread: no more than to wake the loop.
        loop = self._loop_ref()
        if self._over or loop is None or loop.is_closed():
            self._forward(number, frame)
            return
        now = time.monotonic()
        if self._signalled_at is None:
            self._signalled_at = now
            loop.call_soon_threadsafe(self._begin, number, frame)
            return
        if parent_process() is not None and now < self._signalled_at + _ECHO_SECONDS:
            return
        self._forced = True
        loop.call_soon_threadsafe(self._cut)
        self._forward(number, frame)

    def _begin(self, number: int, frame: FrameType | None) -> None:
        # Before anything can suspend: whoever asks is told from now on.
        for drain in self._drains:
            drain.refuse()
        self._task = asyncio.get_running_loop().create_task(self._drain_then_forward(number, frame))

    async def _drain_then_forward(self, number: int, frame: FrameType | None) -> None:
        _log.info("signal %d: the streams are to end", number)
        try:
            await asyncio.gather(*(drain.drain() for drain in self._drains))
        finally:
            if not self._forced:
                # Not from the task: what raises KeyboardInterrupt must stop the loop.
                asyncio.get_running_loop().call_soon(self._forward, number, frame)

    def _cut(self) -> None:
        for drain in list(self._drains):
            drain.cut()

    def _forward(self, number: int, frame: FrameType | None) -> None:
        _, former = self._chained[number]
        loop = self._loop_ref()
        if loop is not None and _is_loop_handler(former, loop):
            if self._wakeups is None or not self._wakeups.in_place:
                # Nothing kept it from the loop.
                return
            self._wakeups.release()
        elif callable(former):
            former(number, frame)
            return
        signal.signal(number, former)
        signal.raise_signal(number)


class _Wakeups:
    """Stands where Python tells an event loop of signals, and keeps some of them back.

    `loop.add_signal_handler` does not call through the handlers of the `signal` module: the loop
    reads the numbers of signals off a descriptor. This takes the place of that, until its release.

    Args:
        loop: which; it runs, in the main thread.
        kept: the signals of which the loop is not to hear.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, kept: Container[int]) -> None:
        self._loop = loop
        self._kept = kept
        self._ours, self._pythons = socket.socketpair()
        self._ours.setblocking(False)
        self._pythons.setblocking(False)
        self._fd = self._pythons.fileno()
        loop.add_reader(self._ours.fileno(), self._read)
        self._loops = signal.set_wakeup_fd(self._fd, warn_on_full_buffer=False)

    @property
    def in_place(self) -> bool:
        """Whether nobody has taken the place since; a loop does when it is run again."""
        if self._fd < 0:
            return False
        current = signal.set_wakeup_fd(-1)
        signal.set_wakeup_fd(current, warn_on_full_buffer=False)
        return current == self._fd

    def release(self) -> None:
        """Let the loop hear all signals again. Idempotent, and safe in a signal's handler."""
        if self._fd < 0:
            return
        if self.in_place:
            signal.set_wakeup_fd(self._loops, warn_on_full_buffer=False)
        self._fd = -1
        if self._loop.is_closed():
            self._close()
        else:
            self._loop.call_soon_threadsafe(self._close)

    def _close(self) -> None:
        if not self._loop.is_closed():
            self._loop.remove_reader(self._ours.fileno())
        self._ours.close()
        self._pythons.close()

    def _read(self) -> None:
        others = bytes(number for number in self._ours.recv(4096) if number not in self._kept)
        if others and self._loops >= 0:
            os.write(self._loops, others)


_chains: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, SignalChain]] = WeakKeyDictionary()


def chain_of_loop() -> SignalChain:
    """Return the running loop's chain: one for all that is to be drained there."""
    loop = asyncio.get_running_loop()
    chain = _chains.get(loop)
    if chain is None:
        chain = _chains[loop] = SignalChain(loop)
    return chain


def _is_loop_handler(handler: object, loop: asyncio.AbstractEventLoop) -> bool:
    """Tell whether a handler is but a sign that the loop has one: uvloop's method, asyncio's."""
    return (
        getattr(handler, "__self__", None) is loop
        or getattr(handler, "__module__", None) == "asyncio.unix_events"
    )
