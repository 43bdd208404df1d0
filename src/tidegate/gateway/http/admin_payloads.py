"""Request and response bodies of the admin routes."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from tidegate.gateway.cluster.base import NodeInfo  # noqa: TC001 - msgspec reads the hints
from tidegate.gateway.http.payloads import one_of, page_limit
from tidegate.stream.requests import BadInput, decoded

if TYPE_CHECKING:
    from starlette.datastructures import QueryParams

    from tidegate.gateway.streams.listings import StreamInspector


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


class UnrevokeBody(msgspec.Struct, forbid_unknown_fields=True, rename="camel"):
    """The body of ``POST /v1/tokens/unrevoke``: a token or a user."""

    token_id: str | None = None
    user: str | None = None


class LiftedAnswer(msgspec.Struct):
    """Whether there was a revocation to lift."""

    lifted: bool


_revoke = msgspec.json.Decoder(RevokeBody)
_unrevoke = msgspec.json.Decoder(UnrevokeBody)


def parse_streams_query(query: QueryParams) -> tuple[str, int]:
    """Return the page's ``after`` and ``limit``, or raise `BadInput`."""
    return one_of(query, "after") or "", page_limit(query)


def parse_revocation(body: bytes) -> RevokeBody:
    """Parse a revocation, or raise `BadInput`."""
    requested = decoded(_revoke, body)
    _check_subject(requested)
    return requested


def parse_unrevoke(body: bytes) -> UnrevokeBody:
    """Parse a request to lift a revocation, or raise `BadInput`."""
    requested = decoded(_unrevoke, body)
    _check_subject(requested)
    return requested


def _check_subject(requested: RevokeBody | UnrevokeBody) -> None:
    if (requested.token_id is None) == (requested.user is None):
        raise BadInput("invalid_body", "give either tokenId or user")
    if not (requested.token_id or requested.user):
        raise BadInput("invalid_body", "tokenId or user must not be empty")


async def describe_event_streams(inspector: StreamInspector | None) -> EventStreamList:
    """Describe the event bus's durable streams."""
    if inspector is None or not inspector.enabled:
        return EventStreamList(enabled=False, streams=[])
    streams = msgspec.convert(await inspector.streams(), list[EventStreamState])
    return EventStreamList(enabled=True, streams=streams)
