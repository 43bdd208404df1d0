"""What those who look after a node may send and what they get, checked whole."""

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
    """Knows the streams that domain events are kept in: `EventBus.stream_inspector` is one."""

    @property
    def enabled(self) -> bool:
        """Whether there can be any."""

    async def streams(self) -> Sequence[Any]:
        """List them, each as an `EventStreamState` is in JSON."""


class EventGroupState(msgspec.Struct):
    """Who reads a stream of events together, and how far behind that is; null: not known."""

    name: str
    consumers: int
    pending: int
    lag: int | None
    last_delivered_id: str


class EventStreamState(msgspec.Struct, omit_defaults=True):
    """A stream that domain events are kept in; ``error`` says why not all is known of it."""

    stream: str
    length: int
    groups: list[EventGroupState]
    error: str | msgspec.UnsetType = msgspec.UNSET


class EventStreamList(msgspec.Struct):
    """The streams that domain events are kept in, and whether there can be any."""

    enabled: bool
    streams: list[EventStreamState]


class StreamState(msgspec.Struct, omit_defaults=True):
    """An open stream: whose it is, what it was asked for, and since when it is open.

    The time is in seconds since 1970; a session is called session/ID. The node is named if the
    broker is shared.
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
    """How many streams were ended."""

    disconnected: int


class RevokeBody(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The body of ``POST /v1/tokens/revoke``: one token, or all of a user."""

    token_id: str | None = None
    user: str | None = None
    until: float | None = None


_revoke = msgspec.json.Decoder(RevokeBody)


def parse_streams_query(query: QueryParams) -> tuple[str, int]:
    """Read which page of the streams is asked for: behind which id, and how many.

    Raises:
        BadInput: its code says what is wrong.
    """
    return one_of(query, "after") or "", page_limit(query)


def parse_revocation(body: bytes) -> RevokeBody:
    """Read what is to be revoked.

    Raises:
        BadInput: its code says what is wrong.
    """
    asked = decoded(_revoke, body)
    if (asked.token_id is None) == (asked.user is None):
        raise BadInput("invalid_body", "what is revoked is either tokenId or user")
    if not (asked.token_id or asked.user):
        raise BadInput("invalid_body", "tokenId and user are not empty")
    return asked


async def states_of_events(inspector: StreamInspector | None) -> EventStreamList:
    """Return what is told of the streams of events."""
    if inspector is None or not inspector.enabled:
        return EventStreamList(enabled=False, streams=[])
    streams = msgspec.convert(await inspector.streams(), list[EventStreamState])
    return EventStreamList(enabled=True, streams=streams)


def state_of(stream: OpenStream, node: str | None = None) -> StreamState:
    """Return what is told of a stream."""
    since = math.floor(stream.since * 1000) / 1000
    return StreamState(stream.id, stream.user, stream.address, list(stream.channels), since, node)
