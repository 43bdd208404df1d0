"""In-process subscriptions as async iterators."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Self

from tidegate.errors import BrokerUnavailable, ConcurrentConsumers

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.gateway.subscription.events import GatewayEvent
    from tidegate.gateway.subscription.subscription import Subscription


class GatewaySubscription:
    """An in-process subscription: an async context manager and iterator of events.

    Like an HTTP client, it is notified of gaps, is warned and evicted if too slow, and can resume
    from a `cursor`. Only one task may iterate it. Cancelling an iteration loses no events. Instead
    of entering it, a route can return ``EventStream(subscription, request)``.
    """

    def __init__(self, open_stream: Callable[[], Subscription]) -> None:
        self._open_stream = open_stream
        self._stream: Subscription | None = None
        self._taken: list[GatewayEvent] = []
        self._waiter: asyncio.Future[None] | None = None
        self._cursor: str | None = None

    def open(self) -> Subscription:
        """Create the underlying stream without waiting for it to join. Call at most once."""
        if self._stream is not None:
            raise RuntimeError("this subscription was entered before; subscribe again")
        self._stream = self._open_stream()
        return self._stream

    async def __aenter__(self) -> Self:
        """Join all channels. Every publish acknowledged afterwards is delivered.

        Raises:
            BrokerUnavailable: the broker is unreachable.
            StreamDenied: all channels were denied.
        """
        stream = self.open()
        stream.on_ready = self._ready
        try:
            await stream.joined()
        except TimeoutError:
            stream.abort()
            raise BrokerUnavailable("the broker did not confirm the subscription in time") from None
        except BaseException:
            stream.abort()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._stream is not None:
            self._stream.abort()
            self._taken.clear()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> GatewayEvent:
        """Return the next event or control frame.

        Raises:
            StopAsyncIteration: the stream was closed. After an eviction or failure, the last frame
                gives the reason.
            ConcurrentConsumers: another task is already waiting.
        """
        stream = self._stream
        if stream is None:
            raise RuntimeError("enter the subscription first: async with gateway.subscribe(...)")
        if self._waiter is not None:
            raise ConcurrentConsumers
        while not self._taken:
            if stream.ended:
                raise StopAsyncIteration
            # One at a time, because dequeued events escape the backlog limits.
            self._taken = stream.take(1)
            if not self._taken and stream.arm():
                self._waiter = asyncio.get_running_loop().create_future()
                try:
                    await self._waiter
                finally:
                    self._waiter = None
                    stream.disarm()
        event = self._taken.pop()
        self._cursor = event.cursor
        return event

    def _ready(self) -> None:
        if self._waiter is not None and not self._waiter.done():
            self._waiter.set_result(None)

    @property
    def cursor(self) -> str | None:
        """The cursor after the last returned event; ``None`` before the first."""
        return self._cursor

    @property
    def stream(self) -> Subscription:
        """The underlying stream, available once the subscription is entered."""
        if self._stream is None:
            raise RuntimeError("enter the subscription first: async with gateway.subscribe(...)")
        return self._stream
