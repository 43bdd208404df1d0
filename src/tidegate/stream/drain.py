"""Ending all streams in good order when the process is told to stop."""

from __future__ import annotations

import asyncio
import logging
import random
import time
from typing import TYPE_CHECKING, Any, Final, Protocol, Self

from tidegate.channel.frames import stream_error
from tidegate.stream.frames import control_bytes, retry_bytes
from tidegate.stream.signals import SignalChain, chain_of_loop

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

__all__ = ["STATE_KEY", "Drain", "DrainableStream", "drain_of", "reconnect_delay_ms"]

STATE_KEY: Final = "tidegate.drain"
"""Where a lifespan puts its drain for streams to find: ``yield {"tidegate.drain": drain}``."""

_log = logging.getLogger("tidegate.stream")

_CLOSE_SECONDS: Final = 1.0
_SETTLE_SECONDS: Final = 0.5
_SLICE: Final = 0.002
_PAUSE: Final = 0.01
"""Streams whose time comes within so many seconds end together."""

_MAX_RATE: Final = 1000.0
"""Clients a second that are asked back: half of what a node lets in."""

_MAX_SPREAD: Final = 10.0
"""Seconds by which the last client waits longer than the first, where it need not be more."""


class DrainableStream(Protocol):
    """What a drain needs of a stream."""

    def farewell(self, frame: bytes, seconds: float) -> None:
        """Write ``frame`` and end, or be cut after ``seconds``."""

    def cut(self) -> None:
        """End now."""


class Drain:
    """Knows the open streams of one event loop and ends them when it is time.

    As an async context manager in an application's lifespan it hears SIGTERM and SIGINT before
    the server does, where it is entered in the main thread. The first signal ends the streams,
    each with a ``stream_error`` of kind ``draining``; then the handler that was there before gets
    the signal, and the server stops as it always does. A second signal cuts what is left and goes
    straight through. Servers wait for open responses before they end an application's lifespan,
    so nothing later is early enough. Several drains of one loop are drained at the same time.
    Leaving the context drains too, and with the last one the former handlers come back.
    It can then be entered again, on any loop.

    Where there are no signals, as in a server run in a thread, await `drain`.

    Cancelling `drain` leaves it undone but repeatable. All of it belongs to one loop.

    Args:
        seconds: over which to spread the ends.
        retry_ms: what clients are told to wait before they return, where nothing asks for more.
            Each is told its own time, so that they return at a flat rate: see
            `tidegate.stream.returning`.
        alone: there is no other node to return to: nobody is to come back within ``seconds``.
        farewell_seconds: how long one stream may take to write its last frames before it
            is cut; one that is blocked already is cut at once.
        rng: draws from [0, 1), for the jitter.
        clock: the time in seconds since 1970.
    """

    def __init__(
        self,
        *,
        seconds: float = 0.0,
        retry_ms: int = 3000,
        alone: bool = True,
        farewell_seconds: float = _CLOSE_SECONDS,
        rng: Callable[[], float] = random.random,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._seconds = seconds
        self._retry_ms = retry_ms
        self._alone = alone
        self._close_seconds = farewell_seconds
        self._rng = rng
        self._clock = clock
        self._streams: dict[DrainableStream, None] = {}
        self._count = 0
        self._draining = False
        self._in_progress: asyncio.Future[None] | None = None
        self._empty: asyncio.Future[None] | None = None
        self._chain: SignalChain | None = None

    @property
    def draining(self) -> bool:
        """Whether new streams are to be refused: true from the first moment of a drain on."""
        return self._draining

    @property
    def seconds(self) -> float:
        """Over which the ends are spread."""
        return self._seconds

    @property
    def open_streams(self) -> int:
        """How many streams are open."""
        return len(self._streams)

    async def __aenter__(self) -> Self:
        if self._chain is not None:
            raise RuntimeError("this Drain is already running; exit it before entering it again")
        self._draining = False
        self._chain = chain_of_loop()
        self._chain.add(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._chain is not None  # noqa: S101 - entered
        try:
            await self._chain.settled()
            await self.drain()
        finally:
            self._chain.remove(self)
            self._chain = self._empty = None

    def refuse(self) -> None:
        """Refuse new streams from now on."""
        self._draining = True

    async def drain(self) -> None:
        """Refuse new streams and end the open ones; returns when they have ended.

        Bounded by ``seconds`` + ``farewell_seconds`` and half a second more. A concurrent
        call waits for the same end.
        """
        self._draining = True
        while self._in_progress is not None:
            await asyncio.wait([self._in_progress])
        self._in_progress = asyncio.get_running_loop().create_future()
        try:
            await self._end_all()
        finally:
            self._in_progress.set_result(None)
            self._in_progress = None

    async def _end_all(self) -> None:
        loop = asyncio.get_running_loop()
        began = loop.time()
        streams = list(self._streams)
        self._count = len(streams)
        until = began + _SLICE
        horizon = began
        for number, stream in enumerate(streams):
            due = began + self._seconds * number / len(streams)
            now = loop.time()
            if due > max(horizon, now):
                if await self._all_ended(due - now):
                    return
                horizon = due + _PAUSE
            elif now >= until:
                # Thousands of farewells are not to hold up all else.
                await asyncio.sleep(0)
                until = loop.time() + _SLICE
            farewell = self._closing_frame((number + self._rng()) / len(streams))
            stream.farewell(farewell, self._close_seconds)
        if not await self._all_ended(self._close_seconds):
            self.cut()
            if not await self._all_ended(_SETTLE_SECONDS):
                _log.warning("streams that did not end in time: %d", len(self._streams))

    async def __call__(self) -> None:
        """The same as `drain`: what has a drain as its attribute is drained by calling that."""
        await self.drain()

    def cut(self) -> None:
        """Cut every open stream, without a word to its client."""
        for stream in list(self._streams):
            stream.cut()

    def add(self, stream: DrainableStream) -> None:
        """Take note of an open stream."""
        if not self._streams and self._chain is not None:
            self._chain.guard()
        self._streams[stream] = None

    def discard(self, stream: DrainableStream) -> None:
        """Forget a stream that has ended."""
        self._streams.pop(stream, None)
        if not self._streams and self._empty is not None and not self._empty.done():
            self._empty.set_result(None)

    def end(self, stream: DrainableStream) -> None:
        """End a stream that came while the drain was under way."""
        stream.farewell(self._closing_frame(self._rng()), self._close_seconds)

    def _closing_frame(self, place: float) -> bytes:
        retry = reconnect_delay_ms(
            place,
            self._count,
            seconds=self._seconds,
            retry_ms=self._retry_ms,
            alone=self._alone,
        )
        frame = stream_error(
            int(self._clock() * 1000),
            kind="draining",
            error="the server is shutting down; come back with your cursor",
        )
        return retry_bytes(retry) + control_bytes(frame)

    async def _all_ended(self, seconds: float) -> bool:
        if not self._streams:
            return True
        if self._empty is None or self._empty.done():
            self._empty = asyncio.get_running_loop().create_future()
        await asyncio.wait([self._empty], timeout=seconds)
        return not self._streams


def drain_of(scope: Mapping[str, Any]) -> Drain | None:
    """Return the drain that the application's lifespan put into its state, or ``None``."""
    found = (scope.get("state") or {}).get(STATE_KEY)
    return found if isinstance(found, Drain) else None


def reconnect_delay_ms(
    place: float, count: int, *, seconds: float, retry_ms: float, alone: bool
) -> float:
    """Return how long a client is to wait, so that all of them come back at a flat rate.

    The streams end one after the other over ``seconds`` = D: the one at place p, from 0 to 1 in
    their order, at D·p. A wait drawn without regard to p would make the time of return the sum of
    two independent uniform numbers: for equal spans a triangle, whose peak is twice the average.
    So the wait grows with p as well: it is a + b·p, and the client returns at

        D·p + a + b·p = a + (D + b)·p,

    which is uniform from a to a + D + b, since p is uniform from 0 to 1.

    Args:
        place: p.
        count: how many streams there are; with very many, b grows until no more than 1,000 of them
            return in a second.
        seconds: over which they end.
        retry_ms: what clients wait at other times. a is 80 % of it, and b at least 40 %.
        alone: there is no other node: nobody is to return before this one is done, so a is longer
            by D.

    Returns:
        Milliseconds.
    """
    first = 0.8 * retry_ms + (1000 * seconds if alone else 0.0)
    spread = max(min(seconds, _MAX_SPREAD), count / _MAX_RATE - seconds)
    return first + max(1000 * spread, 0.4 * retry_ms) * place
