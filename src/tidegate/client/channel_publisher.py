"""Publishing to channels, over HTTP or directly to a broker."""

from __future__ import annotations

import math
import random as random_module
import secrets
import time
from typing import TYPE_CHECKING, Any, Self

import msgspec

from tidegate._internal.chosen_fields import choose_fields
from tidegate.client.broker_publisher import MAX_EVENT_BYTES, BrokerPublisher, is_broker_url
from tidegate.client.http import DEADLINE, Poster, checked_url
from tidegate.client.items import Published, PublishItem
from tidegate.client.refusal import escape_text
from tidegate.client.target import checked_channel, gateway_url
from tidegate.errors import ClientError, ItemRefused

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from types import TracebackType

    import httpx
    import httpx2

    from tidegate.client.state import StateCallback
    from tidegate.gateway.brokers.base import Broker
    from tidegate.gateway.namespaces import Namespace


class _Result(msgspec.Struct):
    channel: str = ""
    id: str | None = None
    epoch: str = ""
    duplicate: bool = False
    suppressed: bool = False
    error: str = ""
    code: str | None = None


class _Results(msgspec.Struct):
    results: list[_Result]


class Publisher:
    """Publishes events to channels. Use it as an async context manager.

    ::

        async with Publisher("http://127.0.0.1:8765", token="…") as publisher:
            await publisher.publish("room:1", "message", {"text": "hello"})

    Every event has an idempotency key, generated if necessary, so retries create no duplicates
    while the server retains the key. Connection errors, timeouts, 5xx, 408 and 429 are retried
    after ``Retry-After`` plus a random delay of up to 1 s, 2 s, 4 s, … 30 s.

    Tasks may share a publisher, but only sequentially awaited calls are ordered. A cancelled call
    may have published.

    Args:
        url: the server's base URL, including any mount path, or a broker URL such as
            ``redis://HOST:PORT``.
        broker: instead of `url`, a broker URL or an unstarted broker. It is started on entry and
            stopped on exit.
        namespaces: history settings for direct publishing; must match those of the nodes.
        max_event_bytes: the event size limit for direct publishing, as on the nodes.
        token: sent as ``Authorization: Bearer``.
        headers: extra request headers.
        client: an httpx or httpx2 client to reuse; the caller closes it.
        deadline: default time limit per call, in seconds, including retries.
        retries: if false, every failure raises immediately.
        on_state: called with a `StreamState` before each retry delay.
        make_key: generates idempotency keys. The default ones expire soon after the deadline.
        random: returns a number in [0, 1), for jitter.
        now: returns the Unix time in seconds.

    Raises:
        TypeError: both or neither of `url` and `broker` were given.
        ValueError: the URL or token is invalid.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        broker: str | Broker | None = None,
        namespaces: Iterable[Namespace] = (),
        max_event_bytes: int = MAX_EVENT_BYTES,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
        client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
        deadline: float = DEADLINE,
        retries: bool = True,
        on_state: StateCallback | None = None,
        make_key: Callable[[], str] | None = None,
        random: Callable[[], float] = random_module.random,
        now: Callable[[], float] = time.time,
    ) -> None:
        if (url is None) == (broker is None):
            raise TypeError("pass exactly one of url and broker")
        if isinstance(url, str) and is_broker_url(url):
            url, broker = None, url
        self._deadline = deadline
        self._make_key = make_key
        self._direct: BrokerPublisher | None = None
        self._poster: Poster | None = None
        self._url = ""
        if url is not None:
            self._url = gateway_url(checked_url(url), "publish")
            self._poster = Poster(
                token=token,
                headers=headers,
                client=client,
                retries=retries,
                on_state=on_state,
                random=random,
                now=now,
            )
        elif broker is not None:
            self._direct = BrokerPublisher(
                broker,
                namespaces,
                max_event_bytes=max_event_bytes,
                retries=retries,
                on_state=on_state,
                random=random,
                now=now,
            )

    async def __aenter__(self) -> Self:
        """Start the broker when publishing directly.

        Raises:
            BrokerUnavailable: the broker does not respond.
            ConfigError: the broker URL is not supported.
        """
        if self._direct is not None:
            await self._direct.start()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Stop the broker, or close the HTTP client unless the caller supplied it. Idempotent."""
        if self._poster is not None:
            await self._poster.aclose()
        if self._direct is not None:
            await self._direct.stop()

    async def publish(
        self,
        channel: str,
        type: str,  # noqa: A002 - the name of the field on the wire
        data: Any = None,
        *,
        idempotency_key: str | None = None,
        version: int | None = None,
        tags: Mapping[str, str] | None = None,
        meta: Mapping[str, Any] | None = None,
        deadline: float | None = None,
    ) -> Published:
        """Publish an event.

        Args:
            channel: the channel name.
            type: the event type.
            data: any JSON-serializable value.
            idempotency_key: repeating a key in the same channel returns the first result.
            version: the event is suppressed unless this exceeds the channel's last version.
            tags: values that subscribers can filter by.
            meta: application metadata.
            deadline: time limit in seconds, including retries.

        Raises:
            InvalidChannelName: the channel name is invalid.
            TypeError: the event is not JSON-serializable.
            PublishRefused: the server rejected the event; nothing was published.
            InvalidEvent: the event is invalid (direct publishing only).
            UnknownNamespace: the namespace is not configured (direct publishing only).
            ClientError: connection error, timeout or 5xx. The event may have been published, so
                use the same idempotency key if you retry it yourself.
        """
        item = PublishItem(channel, type, data, idempotency_key, version, tags, meta)
        (result,) = await self.publish_many([item], deadline=deadline)
        if isinstance(result, ItemRefused):
            raise result
        return result

    async def publish_many(
        self,
        items: Iterable[PublishItem | Mapping[str, Any]],
        *,
        deadline: float | None = None,
    ) -> list[Published | ItemRefused]:
        """Publish up to 1,000 events in order, in one request. An empty batch sends no request.

        If any event is invalid, nothing is published. Otherwise each has its own result, because
        permissions, limits and the broker can differ between channels.

        Returns:
            One result per item, in order. An `ItemRefused` is returned, not raised.

        Raises:
            TypeError: a mapping does not match `PublishItem`, or is not JSON-serializable.
            PublishRefused: the server rejected the whole request; nothing was published.
            Exception: the other errors of `publish`.
        """
        seconds = self._deadline if deadline is None else deadline
        batch = [self._checked(item, seconds) for item in items]
        if not batch:
            return []
        if self._poster is not None:
            return await self._post(self._poster, batch, seconds)
        assert self._direct is not None  # noqa: S101 - set whenever there is no poster
        return await self._direct.publish(batch, seconds)

    def _checked(self, item: PublishItem | Mapping[str, Any], seconds: float) -> PublishItem:
        parsed = item if isinstance(item, PublishItem) else PublishItem(**item)
        checked_channel(parsed.channel)
        data = choose_fields(parsed.data)
        if data is not parsed.data:
            parsed = msgspec.structs.replace(parsed, data=data)
        if parsed.idempotency_key is not None:
            return parsed
        key = _make_retry_key(seconds) if self._make_key is None else self._make_key()
        return msgspec.structs.replace(parsed, idempotency_key=key)

    async def _post(
        self, poster: Poster, batch: list[PublishItem], seconds: float
    ) -> list[Published | ItemRefused]:
        body = [_to_wire(item) for item in batch]
        response = await poster.post(self._url, body, _Results, seconds, idempotent=True)
        if len(response.results) != len(batch):
            raise ClientError(
                f"the server returned {len(response.results)} results for {len(batch)} events"
            )
        return [
            _convert_result(item, result)
            for item, result in zip(batch, response.results, strict=True)
        ]


def _make_retry_key(deadline: float) -> str:
    """Return a key that is needed only during one call: ``~tN~`` lets it expire after 2^N s.

    The margin covers a request that is still in transit at the deadline.
    """
    seconds = max(deadline, 0) + 30
    if seconds <= 2**9:
        return f"~t{math.ceil(math.log2(seconds))}~{secrets.token_hex(14)}"
    return secrets.token_hex(16)


def _to_wire(item: PublishItem) -> dict[str, Any]:
    fields = {
        "channel": item.channel,
        "type": item.type,
        "data": item.data,
        "idempotencyKey": item.idempotency_key,
        "version": item.version,
        "tags": item.tags,
        "meta": choose_fields(item.meta),
    }
    return {name: value for name, value in fields.items() if value is not None}


def _convert_result(item: PublishItem, result: _Result) -> Published | ItemRefused:
    if result.id is None:
        code = None if result.code is None else escape_text(result.code)
        return ItemRefused(200, code, escape_text(result.error) or "no reason given", item.channel)
    return Published(item.channel, result.id, result.epoch, result.duplicate, result.suppressed)
