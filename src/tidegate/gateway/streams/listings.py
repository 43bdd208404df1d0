"""Descriptions of channels and streams, shared by the service, cluster messages and HTTP."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol

import msgspec

from tidegate._internal.results import encodable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.gateway.streams.registry import OpenStream


@dataclass(slots=True)
class ChannelState:
    """A channel's head and subscriber count."""

    channel: str
    epoch: str
    """The history generation that the position belongs to."""
    position: str
    """The position of the newest event; ``""`` if the epoch has none."""
    subscribers: int
    """The channel's streams on this node, or on all nodes in a `ChannelList`."""


@encodable
class ChannelList(msgspec.Struct, omit_defaults=True):
    """The channels that have subscribers on any node, and the nodes that did not reply."""

    channels: list[ChannelState]
    unreachable: list[str] = []


@encodable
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


@encodable
class StreamList(msgspec.Struct, omit_defaults=True):
    """A page of streams, their total, the next page's cursor, and nodes that did not reply."""

    streams: list[StreamState]
    count: int
    next: str | None
    unreachable: list[str] = []


class StreamInspector(Protocol):
    """Lists an event bus's durable streams, as ``bus.stream_inspector`` does."""

    @property
    def enabled(self) -> bool:
        """Whether a stream transport is configured."""

    async def streams(self) -> Sequence[Any]:
        """List the streams, each in the shape of a `StreamInfo`."""


def describe_stream(stream: OpenStream, node: str | None = None) -> StreamState:
    """Describe an open stream."""
    since = math.floor(stream.since * 1000) / 1000
    return StreamState(stream.id, stream.user, stream.address, list(stream.channels), since, node)
