"""Request and response bodies of the admin routes."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from tidegate.gateway.cluster.base import NodeInfo  # noqa: TC001 - msgspec reads the hints
from tidegate.gateway.payloads import one_of, page_limit
from tidegate.stream.input import BadInput, decoded

if TYPE_CHECKING:
    from collections.abc import Sequence

    from starlette.datastructures import QueryParams

    from tidegate.gateway.open_streams import OpenStream

__all__ = [
    "DisconnectedAnswer",
    "EventGroupState",
    "EventStreamList",
    "EventStreamState",
    "NodeList",
    "RevokeBody",
    "StreamInspector",
    "StreamList",
    "StreamState",
    "parse_revocation",
    "parse_streams_query",
    "state_of",
    "states_of_events",
]


class StreamInspector(Protocol):
    """Lists the event bus's durable streams; see `EventBus.stream_inspector`."""

    @property
    def enabled(self) -> bool:
        """Whether a stream transport is configured."""

    async def streams(self) -> Sequence[Any]:
        """List the streams in the JSON shape of `EventStreamState`."""


class EventGroupState(msgspec.Struct):
    """A consumer group. Its lag is null if unknown."""

    name: str
    consumers: int
    pending: int
    lag: int | None
    last_delivered_id: str


class EventStreamState(msgspec.Struct, omit_defaults=True):
    """A durable event stream. ``error`` is set if it could not be fully inspected."""

    stream: str
    length: int
    groups: list[EventGroupState]
    error: str | msgspec.UnsetType = msgspec.UNSET


class EventStreamList(msgspec.Struct):
    """The durable event streams, and whether a stream transport is configured."""

    enabled: bool
    streams: list[EventStreamState]


class StreamState(msgspec.Struct, omit_defaults=True):
    """An open stream.

    ``since`` is Unix time. A session is listed as session/ID. ``node`` is set if the broker is
    shared.
    """

    id: str
    user: str | None
    address: str
    channels: list[str]
    since: float
    node: str | None = None


class StreamList(msgspec.Struct, omit_defaults=True):
    """A page of streams, their total, the next page's cursor, and nodes that did not reply."""

    streams: list[StreamState]
    count: int
    next: str | None
    unreachable: list[str] = []


class NodeList(msgspec.Struct):
    """The live nodes."""

    nodes: list[NodeInfo]


class DisconnectedAnswer(msgspec.Struct):
    """The number of streams closed."""

    disconnected: int


class RevokeBody(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The body of ``POST /v1/tokens/revoke``: a token or a user."""

    token_id: str | None = None
    user: str | None = None
    until: float | None = None


_revoke = msgspec.json.Decoder(RevokeBody)


def parse_streams_query(query: QueryParams) -> tuple[str, int]:
    """Return the page's ``after`` and ``limit``, or raise `BadInput`."""
    return one_of(query, "after") or "", page_limit(query)


def parse_revocation(body: bytes) -> RevokeBody:
    """Parse a revocation, or raise `BadInput`."""
    asked = decoded(_revoke, body)
    if (asked.token_id is None) == (asked.user is None):
        raise BadInput("invalid_body", "give either tokenId or user")
    if not (asked.token_id or asked.user):
        raise BadInput("invalid_body", "tokenId or user must not be empty")
    return asked


async def states_of_events(inspector: StreamInspector | None) -> EventStreamList:
    """Describe the event bus's durable streams."""
    if inspector is None or not inspector.enabled:
        return EventStreamList(enabled=False, streams=[])
    streams = msgspec.convert(await inspector.streams(), list[EventStreamState])
    return EventStreamList(enabled=True, streams=streams)


def state_of(stream: OpenStream, node: str | None = None) -> StreamState:
    """Describe an open stream."""
    since = math.floor(stream.since * 1000) / 1000
    return StreamState(stream.id, stream.user, stream.address, list(stream.channels), since, node)
