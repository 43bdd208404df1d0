"""Typed payloads of Tidegate's control frames."""

from __future__ import annotations

import re
from typing import Any, Final

import msgspec

SESSION_TERMINAL: Final = frozenset({"session_closed"})
"""Event types that end a session."""

STREAM_TERMINAL: Final = frozenset({"client_evicted", "stream_error"})
"""Frame types that end a connection; the client may reconnect."""

REFUSING_KINDS: Final = frozenset(
    {
        "subscriber_limit",
        "stream_limit",
        "rate_limited",
        "draining",
        "broker_unavailable",
        "access_unavailable",
    }
)
"""``stream_error`` kinds that are equivalent to 429 or 503 when sent as the first frame."""

_TYPE = re.compile(r"[A-Za-z0-9._:-]{1,128}", re.ASCII)


class _Payload(msgspec.Struct, frozen=True, kw_only=True, rename="camel"):
    """Base class for payloads with camelCase wire fields."""


class ChannelStart(_Payload, frozen=True):
    """A channel's starting point in a stream.

    Attributes:
        epoch: identifies the history; it changes when the history is reset.
        position: the stream starts after this event; ``""`` is the start of the epoch.
        recovered: the stream continues from the client's cursor without a gap.
        linked: no events are skipped on purpose, so the client can check each ``prev``.
    """

    epoch: str
    position: str
    recovered: bool = False
    linked: bool = False


class StreamOpen(_Payload, frozen=True):
    """The first frame of a channel stream.

    Attributes:
        stream_id: the server's identifier for this stream.
        node: the name of the server process.
        channels: the starting point of each channel.
        denied: an error code for each rejected channel.
    """

    stream_id: str
    node: str
    channels: dict[str, ChannelStart]
    denied: dict[str, str] = {}


class StreamCursor(_Payload, frozen=True):
    """The cursor moves past events that were filtered out."""


class ChannelSnapshot(_Payload, frozen=True):
    """A channel's full state, to which later events apply.

    `position` is the last event of `epoch` that the state includes, or ``""`` for none.
    """

    channel: str
    state: Any
    position: str = ""
    epoch: str = ""


class ReplayComplete(_Payload, frozen=True):
    """Marks the end of a replay; live events follow.

    Attributes:
        replayed_count: the number of replayed events, possibly 0.
        last_replayed_event_id: the last replayed event, if any.
        channel: set in channel streams only.
    """

    replayed_count: int
    last_replayed_event_id: int | str | None = None
    channel: str | None = None


class StateResyncRequired(_Payload, frozen=True):
    """Events are no longer available, so the client must reload its state.

    Attributes:
        reason: ``ring_evicted``, ``epoch_reset`` or ``replay_budget_exceeded`` (nothing is lost;
            just reconnect). Channels add ``history_rewound``, ``cursor_invalid``,
            ``frames_dropped`` and ``event_lost``. Newer servers may add more.
        detail: a more specific reason.
        last_delivered_id: the client's cursor, or the last replayed id if the budget was exceeded.
        earliest_available_id: the oldest retained id.
        channel: set in channel streams only.
        epoch: the epoch in which the stream continues.
        position: the stream continues after this event.
    """

    reason: str
    detail: str | None = None
    last_delivered_id: int | str | None = None
    earliest_available_id: int | str | None = None
    channel: str | None = None
    epoch: str | None = None
    position: str | None = None


class SlowClientWarning(_Payload, frozen=True):
    """The client is reading too slowly and will be evicted if its backlog fills.

    Attributes:
        queue_size: events in the backlog.
        queued_bytes: bytes in the backlog.
        max_queued: the backlog limit in events.
        max_queued_bytes: the backlog limit in bytes.
        last_event_id: the event that triggered the warning.
        threshold: ``frames``, ``bytes`` or ``frames_and_bytes``.
        channel: that event's channel, in channel streams.
    """

    queue_size: int
    queued_bytes: int
    max_queued: int
    max_queued_bytes: int
    last_event_id: int | str
    threshold: str
    channel: str | None = None


class ClientEvicted(_Payload, frozen=True):
    """The client was disconnected for reading too slowly. It can resume from its cursor.

    Attributes:
        reason: the limit, such as ``queue_overflow``, ``queue_bytes_overflow`` or
            ``write_timeout``.
        queue_size: events in the backlog, excluding the rejected one.
        queued_bytes: bytes in the backlog.
        max_queued: the backlog limit in events.
        max_queued_bytes: the backlog limit in bytes.
        event_bytes: the rejected event's size, if the byte limit was exceeded.
        first_dropped_id: the first event that was not delivered.
        channel: that event's channel, in channel streams.
    """

    reason: str
    queue_size: int
    queued_bytes: int
    max_queued: int
    max_queued_bytes: int
    event_bytes: int | None = None
    first_dropped_id: int | str | None = None
    channel: str | None = None


class StreamError(_Payload, frozen=True):
    """The server is closing the stream.

    Attributes:
        error: a human-readable message.
        error_kind: a code such as ``draining``, ``subscriber_limit`` or ``revoked``.
    """

    error: str
    error_kind: str


class EventUnserializable(_Payload, frozen=True):
    """Placeholder for an event that could not be serialized. `type` is its escaped type."""

    type: str


CONTROL_PAYLOADS: Final[dict[str, type[msgspec.Struct]]] = {
    "replay_complete": ReplayComplete,
    "state_resync_required": StateResyncRequired,
    "slow_client_warning": SlowClientWarning,
    "client_evicted": ClientEvicted,
    "stream_error": StreamError,
    "event_unserializable": EventUnserializable,
    "stream_open": StreamOpen,
    "stream_cursor": StreamCursor,
    "channel_snapshot": ChannelSnapshot,
}
"""The payload class of each control frame type."""

RESERVED_TYPES: Final = frozenset({*CONTROL_PAYLOADS, *SESSION_TERMINAL})
"""Event types reserved for Tidegate."""


def is_event_type(value: object) -> bool:
    """Return whether applications may use `value` as an event type.

    A type has 1 to 128 characters from ``A-Z a-z 0-9 . _ : -``, and is not ``open``, ``error`` or a
    reserved name.
    """
    return (
        isinstance(value, str)
        and _TYPE.fullmatch(value) is not None
        and value not in RESERVED_TYPES | {"open", "error"}
    )
