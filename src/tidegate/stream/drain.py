"""Graceful shutdown: closes all streams and staggers their clients' reconnects."""

from __future__ import annotations

import asyncio
import contextvars
import logging
import random
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Protocol, Self
from weakref import WeakKeyDictionary, WeakSet

from tidegate.channel import lifecycle
from tidegate.channel.frames import stream_error
from tidegate.stream.frames import control_bytes, retry_bytes
from tidegate.stream.listeners import Listener, read_port
from tidegate.stream.signals import SignalChain, chain_of_loop

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidegate.channel import Channel


STATE_KEY: Final = "tidegate.drain"
"""Lifespan state key under which streams find the drain: ``yield {"tidegate.drain": drain}``."""

_log = logging.getLogger("tidegate.stream")

_CLOSE_SECONDS: Final = 1.0
_SETTLE_SECONDS: Final = 0.5
_LISTENER_CHECK_SECONDS: Final = 0.5
LOCAL_LINGER_SECONDS: Final = 5.0
_SLICE: Final = 0.002
_PAUSE: Final = 0.01
"""Streams due within this many seconds of each other are closed together."""

_MAX_RATE: Final = 1000.0
"""Target reconnects per second, half of a node's admission rate."""

_MAX_SPREAD: Final = 10.0
"""Maximum seconds between the shortest and longest delay, unless the rate limit needs more."""


class DrainableStream(Protocol):
    """The interface that `Drain` requires of a stream."""

    def close_gracefully(self, frame: bytes, seconds: float) -> None:
        """Write `frame` and close. Disconnect if that takes longer than `seconds`."""

    def disconnect(self) -> None:
        """Abort the connection immediately."""


class _Watch(NamedTuple):
    """What the streams that close together have in common."""

    loop: asyncio.AbstractEventLoop
    port: str
    linger_seconds: float


class Drain:
    """Tracks the open streams of one event loop and closes them at shutdown.

    Enter it as an async context manager in the application's lifespan. In the main thread it
    intercepts SIGTERM and SIGINT, because servers wait for open responses before they run lifespan
    shutdown. The first signal closes each stream with a ``stream_error`` of kind ``draining`` and
    is then forwarded to the previous handler. A second signal disconnects the remaining streams and
    is forwarded immediately. Drains on the same loop run concurrently.

    Exiting the context also drains, and the last drain to exit restores the signal handlers. It can
    then be entered again, on any loop.

    A server that stops without a signal, as at its request limit, closes its listening socket. On
    Linux, the streams that it waits for are then closed in the same way, but all at once. This
    does not start a drain, because the process may have another server.

    To drain without a signal, await `drain`. A cancelled call can be repeated.

    Args:
        seconds: period over which streams are closed.
        retry_ms: base reconnect delay. Each client gets its own delay, so that reconnects arrive at
            an even rate (see `reconnect_delay_ms`).
        alone: this is the only node, so clients must not reconnect within `seconds`.
        farewell_seconds: time allowed for a stream's closing frames before it is disconnected. A
            blocked stream is disconnected immediately.
        linger_seconds: how long streams may continue after the server has stopped listening. By
            default, streams of a `Channel` get 5 seconds, because they cannot resume in another
            process, and those of a gateway none.
        rng: returns a number in [0, 1), for jitter.
        clock: returns Unix time.
    """

    def __init__(
        self,
        *,
        seconds: float = 0.0,
        retry_ms: int = 3000,
        alone: bool = True,
        farewell_seconds: float = _CLOSE_SECONDS,
        linger_seconds: float | None = None,
        rng: Callable[[], float] = random.random,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self._seconds = seconds
        self._retry_ms = retry_ms
        self._alone = alone
        self._close_seconds = farewell_seconds
        self._rng = rng
        self._clock = clock
        self._linger_seconds = linger_seconds
        # Each open stream, with its listener if the server would wait for the stream.
        self._streams: dict[DrainableStream, Listener | None] = {}
        self._listeners: dict[_Watch, Listener] = {}  # each has a timer that checks it
        self._channels: WeakSet[Channel] = WeakSet()  # the in-process sources of its streams
        self._count = 0
        self._draining = False
        self._in_progress: asyncio.Future[None] | None = None
        self._empty: asyncio.Future[None] | None = None
        self._chain: SignalChain | None = None

    @property
    def draining(self) -> bool:
        """Whether a drain has started, so that new streams must be refused."""
        return self._draining

    @property
    def seconds(self) -> float:
        """The period over which streams are closed."""
        return self._seconds

    @property
    def open_streams(self) -> int:
        """The number of open streams."""
        return len(self._streams)

    async def __aenter__(self) -> Self:
        if self._chain is not None:
            raise RuntimeError("this Drain is already running; exit it before entering it again")
        self._draining = False
        self._chain = chain_of_loop()
        self._chain.add(self)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._chain is not None  # noqa: S101 - set by __aenter__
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
        """Refuse new streams, close the open ones and wait for them to end.

        Takes at most ``seconds + farewell_seconds + 0.5`` seconds. Concurrent calls wait for the
        same drain.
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
        self._flush_channels()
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
                # Closing thousands of streams must not block the event loop.
                await asyncio.sleep(0)
                until = loop.time() + _SLICE
            if stream in self._streams:  # It may have ended before its turn.
                fraction = (number + self._rng()) / len(streams)
                self._close(stream, self._closing_frame(fraction, self._count, self._seconds))
        if not await self._all_ended(self._close_seconds):
            self._disconnect_streams()
            if not await self._all_ended(_SETTLE_SECONDS):
                _log.warning("streams still open after the drain timeout: %d", len(self._streams))

    async def __call__(self) -> None:
        """Run `drain`, so that a ``drain`` attribute can be called like a method."""
        await self.drain()

    def disconnect(self) -> None:
        """Abort every open stream without a closing frame."""
        self._disconnect_streams()

    def _disconnect_streams(self) -> None:
        for stream in list(self._streams):
            stream.disconnect()

    def add(self, stream: DrainableStream) -> None:
        """Register an open stream."""
        if not self._streams and self._chain is not None:
            self._chain.guard()
        self._streams[stream] = None

    def _note_channel(
        self,
        stream: DrainableStream,  # noqa: ARG002
        channel: Channel,
        *,
        is_implicit: bool,  # noqa: ARG002
    ) -> None:
        """Note a registered stream's channel, and whether `find_channel_drain` chose this drain."""
        self._channels.add(channel)

    def _lets_finish(self, channel: Channel) -> bool:  # noqa: ARG002
        """Return whether a channel's implicitly drained streams may continue during this drain."""
        return False

    def _flush_channels(self) -> None:
        """Publish what threads have handed over, so that no closing frame overtakes it."""
        for channel in list(self._channels):
            lifecycle.catch_up(channel)

    def close_with_listener(
        self, stream: DrainableStream, scope: Mapping[str, Any], *, is_local: bool
    ) -> None:
        """Close a registered stream once the server of its request has stopped listening.

        Args:
            stream: one that the server would wait for.
            scope: its request.
            is_local: no other process has its source, so it gets a few seconds to finish.
        """
        port = read_port(scope)
        if port is None or stream not in self._streams:
            return
        linger = self._linger_seconds
        if linger is None:
            linger = LOCAL_LINGER_SECONDS if is_local else 0.0
        watch = _Watch(asyncio.get_running_loop(), port, linger)
        if watch not in self._listeners:
            self._listeners[watch] = Listener(port)
            _call_later(_LISTENER_CHECK_SECONDS, self._check_listener, watch)
        self._streams[stream] = self._listeners[watch]

    def _check_listener(self, watch: _Watch) -> None:
        listener = self._listeners[watch]
        if listener.is_closed():
            _call_later(watch.linger_seconds, self._close_streams_of, listener)
        elif listener in self._streams.values():
            _call_later(_LISTENER_CHECK_SECONDS, self._check_listener, watch)
            return
        del self._listeners[watch]

    def _close_streams_of(self, listener: Listener) -> None:
        streams = [stream for stream, source in self._streams.items() if source is listener]
        if self._draining or not streams:
            return
        self._flush_channels()
        _log.info("the server has stopped listening; closing streams: %d", len(streams))
        # The process is replaced only after its last stream, so only the reconnects are spread.
        for number, stream in enumerate(streams):
            fraction = (number + self._rng()) / len(streams)
            self._close(stream, self._closing_frame(fraction, len(streams), seconds=0.0))

    def discard(self, stream: DrainableStream) -> None:
        """Unregister a stream that has ended."""
        self._streams.pop(stream, None)
        if not self._streams and self._empty is not None and not self._empty.done():
            self._empty.set_result(None)

    def end(self, stream: DrainableStream) -> None:
        """Close a stream that opened after the drain started."""
        self._close(stream, self._closing_frame(self._rng(), self._count, self._seconds))

    def _close(self, stream: DrainableStream, frame: bytes) -> None:
        stream.close_gracefully(frame, self._close_seconds)

    def _closing_frame(self, fraction: float, count: int, seconds: float) -> bytes:
        retry = reconnect_delay_ms(
            fraction, count, seconds=seconds, retry_ms=self._retry_ms, alone=self._alone
        )
        frame = stream_error(
            int(self._clock() * 1000),
            kind="draining",
            error="the server is shutting down; reconnect with your cursor",
        )
        return retry_bytes(retry) + control_bytes(frame)

    async def _all_ended(self, seconds: float) -> bool:
        if not self._streams:
            return True
        if self._empty is None or self._empty.done():
            self._empty = asyncio.get_running_loop().create_future()
        await asyncio.wait([self._empty], timeout=seconds)
        return not self._streams


def _call_later[T](seconds: float, callback: Callable[[T], None], argument: T) -> None:
    # An empty context, because the timer outlives the request that started it.
    context = contextvars.Context()
    asyncio.get_running_loop().call_later(seconds, callback, argument, context=context)


def drain_of(scope: Mapping[str, Any]) -> Drain | None:
    """Return the drain that the application's lifespan put into its state, or ``None``."""
    found = (scope.get("state") or {}).get(STATE_KEY)
    return found if isinstance(found, Drain) else None


_assigned: Final[WeakKeyDictionary[Channel, Drain]] = WeakKeyDictionary()
_fallbacks: Final[WeakSet[Drain]] = WeakSet()


def assign_drain(channel: Channel, drain: Drain) -> None:
    """Let the drain of a channel's owner close its streams, whichever route serves them."""
    _assigned[channel] = drain


def add_fallback_drain(drain: Drain) -> None:
    """While a drain is entered, let it also close the streams of channels without an owner."""
    _fallbacks.add(drain)


def find_channel_drain(channel: Channel) -> Drain | None:
    """Return the channel's assigned drain, or else the oldest fallback of the running loop."""
    if channel in _assigned:
        return _assigned[channel]
    chain = chain_of_loop()
    for drain in chain.drains:
        if not isinstance(drain, Drain) or drain not in _fallbacks:
            continue
        # After a drain without a signal, the process may keep serving its other channels.
        if chain.is_signalled or not drain.draining:
            return drain
    return None


def reconnect_delay_ms(
    fraction: float, count: int, *, seconds: float, retry_ms: float, alone: bool
) -> float:
    """Return a reconnect delay that makes drained clients reconnect at an even rate.

    Streams close in order over D seconds, so the stream at position p in [0, 1] closes at D·p. An
    independent random delay over an equal span would give a triangular distribution with a peak of
    twice the average rate. The delay is therefore a + b·p. The client reconnects at a + (D + b)·p,
    which is uniform from a to a + D + b.

    Args:
        fraction: p.
        count: number of streams. b grows to keep reconnects within 1,000 per second.
        seconds: D.
        retry_ms: the normal reconnect delay. a is 80% of it, and b at least 40%.
        alone: this is the only node. Adds D to a, so that no client reconnects during the drain.
    """
    first = 0.8 * retry_ms + (1000 * seconds if alone else 0.0)
    spread = max(min(seconds, _MAX_SPREAD), count / _MAX_RATE - seconds)
    return first + max(1000 * spread, 0.4 * retry_ms) * fraction
