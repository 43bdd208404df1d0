"""The client of a gateway's relay routes."""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Final

from tidegate.checkpoints import ChannelNames
from tidegate.client.http import DEADLINE, Poster
from tidegate.client.target import gateway_url, redact_url
from tidegate.errors import ClientError, PublishRefused
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.publish.appending import UNAVAILABLE, Errors, RelayStatus, append_in_chunks

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.checkpoints import Append
    from tidegate.gateway.publish.appending import RelayedEvent


_log = logging.getLogger("tidegate.events")


_MAX_EVENTS: Final = 1000
_MAX_BYTES: Final = 768 * 1024
_MAX_RESPONSE: Final = 8 * 1024 * 1024
_ITEM_OVERHEAD: Final = 64
_ABSENT: Final = frozenset({301, 302, 303, 307, 308, 401, 403, 404, 405})


class HttpAppender:
    """A `BrokerAppender` in another process.

    Attributes:
        absent: the last response showed that the routes are missing or denied.
    """

    def __init__(self, url: str, token: str | None) -> None:
        self._url = url
        self._poster = Poster(token=token, retries=False, max_response=_MAX_RESPONSE)
        self._warned: set[str] = set()
        self.absent = False

    async def aclose(self) -> None:
        """Close the connections."""
        await self._poster.aclose()

    async def read_status(self, source: str) -> RelayStatus:
        """Read the checkpoints; there are none if the route is missing or denied."""
        try:
            return await self._post("status", {"source": source}, RelayStatus)
        except PublishRefused as error:
            # An `authorize` callback may fail on a request that names no channel.
            if error.code == "access_unavailable":
                self._warn(
                    "%s could not authorize a request without channels, so the relay cannot repair "
                    "the broker's losses. Check the gateway's log and its authorize callback.",
                    redact_url(self._url),
                )
            elif not self.absent:
                raise
            return RelayStatus()

    async def list_channels(self, cursor: str) -> ChannelNames:
        """See `BrokerAppender.list_channels`. Its refusal says nothing about the other routes."""
        url = gateway_url(self._url, "relay", "channels")
        body = {"cursor": cursor}
        return await self._poster.post(url, body, ChannelNames, DEADLINE, idempotent=True)

    async def append(self, source: str, appends: Sequence[Append[RelayedEvent]]) -> Errors:
        """See `BrokerAppender.append`."""
        send = partial(self._send, source)
        return await append_in_chunks(appends, send, _size_of, _MAX_EVENTS, _MAX_BYTES)

    async def _send(self, source: str, chunk: Sequence[Append[RelayedEvent]]) -> Errors:
        try:
            return await self._post("append", {"source": source, "appends": chunk}, Errors)
        except ClientError as error:
            code = UNAVAILABLE
            problem = str(error)
        except PublishRefused as error:
            rejected = error.status == 413 or error.code == "invalid_json"
            code = "invalid_event" if rejected else UNAVAILABLE
            problem = str(error)
        count = sum(len(append.items) for append in chunk)
        if code != UNAVAILABLE and len(chunk) > 1:
            half = len(chunk) // 2
            return await self._send(source, chunk[:half]) + await self._send(source, chunk[half:])
        if code != UNAVAILABLE and count > 1:
            send = partial(self._send, source)
            return await append_in_chunks(chunk, send, _size_of, count // 2, _MAX_BYTES)
        return [
            [PublishError(channel=item.channel, code=code, error=problem) for item in append.items]
            for append in chunk
        ]

    async def _post[T](self, route: str, body: object, expected: type[T]) -> T:
        url = gateway_url(self._url, "relay", route)
        self.absent = False
        try:
            return await self._poster.post(url, body, expected, DEADLINE, idempotent=True)
        except PublishRefused as error:
            self.absent = error.status in _ABSENT
            if self.absent:
                self._warn(
                    "%s returned %d (%s), so the relay cannot repair the broker's losses or report "
                    "dead rows to clients. Upgrade the gateway, let proxies pass /v1/relay/, and "
                    "set events.transports.live.token to an API key or the server's token.",
                    redact_url(url),
                    error.status,
                    error.message,
                )
            raise

    def _warn(self, message: str, *args: object) -> None:
        if message not in self._warned:
            self._warned.add(message)
            _log.warning(message, *args)


def _size_of(item: RelayedEvent) -> int:
    return len(item.data) + len(item.channel + item.key + (item.type or "")) + _ITEM_OVERHEAD
