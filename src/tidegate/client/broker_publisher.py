"""Publishing directly to a broker, bypassing the nodes.

Gateway modules are imported lazily, so HTTP publishers do not load them.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate.client.items import Published
from tidegate.client.reconnect import choose_publish_delay
from tidegate.client.state import StreamState, report
from tidegate.errors import ClientError, ItemRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from tidegate.client.items import PublishItem
    from tidegate.client.state import StateCallback
    from tidegate.gateway.brokers.base import Broker, Head, Publication, PublishError, PublishResult
    from tidegate.gateway.namespaces import Namespace


MAX_EVENT_BYTES: Final = 1024 * 1024


def is_broker_url(url: str) -> bool:
    """Return whether `url` addresses a broker (supported or not) instead of an HTTP server."""
    scheme, slashes, _ = url.strip().lower().partition("://")
    return scheme == "memory:" or (bool(slashes) and scheme not in {"http", "https"})


class NullSink:
    """Broker sink for a publisher, which has no subscriptions."""

    def on_publication(self, channel: str, publication: Publication) -> None:
        """Never called without a subscription."""

    def on_reset(self, channel: str, head: Head) -> None:
        """Never called without a subscription."""

    def on_disconnected(self) -> None:
        """Do nothing; the next publish reports the outage."""

    def on_reconnected(self) -> None:
        """Do nothing; there are no subscriptions to restore."""


class BrokerPublisher:
    """Owns a broker connection for `Publisher`, which documents the arguments.

    A publish is retried only if none of its events was stored.

    Raises:
        ValueError: two namespaces have the same name.
    """

    def __init__(
        self,
        broker: str | Broker,
        namespaces: Iterable[Namespace],
        *,
        retries: bool,
        max_event_bytes: int = MAX_EVENT_BYTES,
        on_state: StateCallback | None = None,
        random: Callable[[], float],
        now: Callable[[], float],
    ) -> None:
        from tidegate.gateway.namespaces import Namespaces  # noqa: PLC0415 - lazy

        self._namespaces = Namespaces(namespaces)
        self._max_event_bytes = max_event_bytes
        self._given = broker
        self._broker: Broker | None = None
        self._retries = retries
        self._on_state = on_state
        self._random = random
        self._now = now

    async def start(self) -> None:
        """Connect to the broker.

        Raises:
            BrokerUnavailable: the broker does not respond.
            ConfigError: the broker URL is not supported.
            RuntimeError: the publisher was already started.
        """
        from tidegate.gateway.brokers.urls import broker_from_url  # noqa: PLC0415 - lazy

        if self._broker is not None:
            raise RuntimeError("a publisher can only be entered once; create a new one")
        broker = broker_from_url(self._given) if isinstance(self._given, str) else self._given
        self._broker = broker
        try:
            await broker.start(NullSink())
        except BaseException:
            await broker.stop()
            raise

    async def stop(self) -> None:
        """Close the broker connection. Idempotent."""
        if self._broker is not None:
            await self._broker.stop()

    async def publish(
        self, batch: Sequence[PublishItem], deadline: float
    ) -> list[Published | ItemRefused]:
        """Publish events that have idempotency keys, within `deadline` seconds.

        Raises:
            ClientError: the broker timed out; the events may have been published.
            InvalidEvent: an event is invalid; nothing was published.
            RuntimeError: the publisher is not started.
            UnknownNamespace: a namespace is not configured; nothing was published.
        """
        from tidegate.gateway.publish.publishing import (  # noqa: PLC0415 - lazy
            Publishable,
            encode_event,
            publish_all,
        )

        if self._broker is None:
            raise RuntimeError(
                "the publisher is not started; use: async with Publisher(broker=…) as publisher: …"
            )
        now_ms = int(self._now() * 1000)
        requests = [
            request
            for item in batch
            for request in encode_event(
                Publishable(
                    channel=item.channel,
                    type=item.type,
                    data=item.data,
                    idempotency_key=item.idempotency_key,
                    version=item.version,
                    tags=item.tags,
                    meta=None if item.meta is None else dict(item.meta),
                ),
                self._namespaces,
                now_ms=now_ms,
                max_event_bytes=self._max_event_bytes,
            )
        ]
        clock = asyncio.get_running_loop().time
        end = clock() + deadline
        attempt = 0
        while True:
            try:
                async with asyncio.timeout_at(end):
                    results = [
                        _convert_result(result)
                        for result in await publish_all(self._broker, requests)
                    ]
            except TimeoutError:
                raise ClientError(f"the broker did not respond within {deadline} s") from None
            wait = choose_publish_delay(attempt, 0.0, end - clock(), self._random)
            # Leave a partial failure to the caller: a retry would reorder the events.
            if not self._retries or not all(map(_is_unavailable, results)) or clock() + wait >= end:
                return results
            attempt += 1
            report(self._on_state, StreamState("waiting", attempt, wait, str(results[0])))
            await asyncio.sleep(wait)


def _is_unavailable(result: Published | ItemRefused) -> bool:
    return isinstance(result, ItemRefused) and result.temporary


def _convert_result(result: PublishResult | PublishError) -> Published | ItemRefused:
    from tidegate.gateway.brokers.base import PublishError  # noqa: PLC0415 - lazy

    if isinstance(result, PublishError):
        return ItemRefused(0, result.code, result.error, result.channel)
    return Published(
        result.channel, result.position, result.epoch, result.duplicate, result.suppressed
    )
