"""Control messages between nodes, as JSON. A node ignores fields and types it does not know."""

from __future__ import annotations

from typing import Literal

import msgspec

from tidegate.gateway.cluster.stats import NodeStats  # noqa: TC001
from tidegate.gateway.streams.listings import (
    ChannelState,  # noqa: TC001
    StreamState,  # noqa: TC001 - msgspec reads the hints
)


class ListStreams(msgspec.Struct, tag="streams"):
    """Request a page of the node's streams."""

    after: str
    limit: int


class ListChannels(msgspec.Struct, tag="channels"):
    """Request the channels that have subscribers on the node."""


class ReadStats(msgspec.Struct, tag="stats"):
    """Request the node's counters."""


class Disconnect(msgspec.Struct, tag="disconnect"):
    """Close one stream, or all streams of a user."""

    stream_id: str | None
    user: str | None


class Revoke(msgspec.Struct, tag="revoke"):
    """Merge a `Revocation`, which may be lifted. ``until`` is ``None`` if it is permanent."""

    kind: str
    name: str
    until: float | None
    revoked_at: int = 0
    lifted_before: int = 0


class RecountUsers(msgspec.Struct, tag="recount"):
    """These users reached their stream limit or dropped below it. Needs no reply."""

    users: list[str]


class Reply(msgspec.Struct, tag="reply", omit_defaults=True):
    """One node's part of a result."""

    count: int = 0
    streams: list[StreamState] = []
    channels: list[ChannelState] = []
    stats: NodeStats | None = None


Request = ListStreams | ListChannels | Disconnect | Revoke | ReadStats


class Message(msgspec.Struct):
    """The envelope. A reply repeats the ``id`` of its request."""

    sender: str
    id: int
    body: Request | RecountUsers | Reply
    v: Literal[1] = 1
