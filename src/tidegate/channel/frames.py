"""Builders for control frames. `tidegate.client.control` documents their fields."""

from __future__ import annotations

from typing import Any, Literal

from tidegate.channel.event import ChannelEvent
from tidegate.channel.names import (
    CLIENT_EVICTED,
    CONTROL_TYPES,
    REPLAY_COMPLETE,
    RESERVED_TYPES,
    SLOW_CLIENT_WARNING,
    STATE_RESYNC_REQUIRED,
    STREAM_ERROR,
    is_event_type,
)

__all__ = [
    "CONTROL_TYPES",
    "RESERVED_TYPES",
    "EvictionReason",
    "ResyncReason",
    "StreamErrorKind",
    "Threshold",
    "client_evicted",
    "control_frame",
    "is_event_type",
    "replay_complete",
    "slow_client_warning",
    "state_resync_required",
    "stream_error",
]

ResyncReason = Literal[
    "ring_evicted",
    "epoch_reset",
    "replay_budget_exceeded",
    "history_rewound",
    "cursor_invalid",
    "frames_dropped",
    "event_lost",
]
EvictionReason = Literal[
    "queue_overflow", "queue_bytes_overflow", "write_timeout", "node_bytes_overflow"
]
StreamErrorKind = Literal[
    "subscriber_limit",
    "stream_limit",
    "rate_limited",
    "draining",
    "token_expired",
    "revoked",
    "access_denied",
    "broker_unavailable",
    "access_unavailable",
    "internal",
]
"""The reason that a ``stream_error`` frame gives."""
Threshold = Literal["frames", "bytes", "frames_and_bytes"]


def control_frame(type: str, data: dict[str, Any], now_ms: int) -> ChannelEvent:  # noqa: A002
    """Build an envelope without an id, timestamped `now_ms`."""
    return ChannelEvent(None, type, data, {"serverTimestamp": now_ms})


def slow_client_warning(
    now_ms: int,
    *,
    queue_size: int,
    queued_bytes: int,
    max_queued: int,
    max_queued_bytes: int,
    last_event_id: int,
    threshold: Threshold,
) -> ChannelEvent:
    """Build the warning for a backlog that is 75% full.

    The queue figures count live frames, including `last_event_id`, which triggered the warning.
    """
    data = {
        "queueSize": queue_size,
        "queuedBytes": queued_bytes,
        "maxQueued": max_queued,
        "maxQueuedBytes": max_queued_bytes,
        "lastEventId": last_event_id,
        "threshold": threshold,
    }
    return control_frame(SLOW_CLIENT_WARNING, data, now_ms)


def client_evicted(
    now_ms: int,
    *,
    reason: EvictionReason,
    queue_size: int,
    queued_bytes: int,
    max_queued: int,
    max_queued_bytes: int,
    first_dropped_id: int,
    event_bytes: int | None = None,
) -> ChannelEvent:
    """Build the last frame of an evicted subscriber.

    The queue figures exclude the rejected event. `event_bytes` is its size, given only when the
    byte limit was exceeded.
    """
    data: dict[str, Any] = {
        "reason": reason,
        "queueSize": queue_size,
        "queuedBytes": queued_bytes,
        "maxQueued": max_queued,
        "maxQueuedBytes": max_queued_bytes,
    }
    if event_bytes is not None:
        data["eventBytes"] = event_bytes
    data["firstDroppedId"] = first_dropped_id
    return control_frame(CLIENT_EVICTED, data, now_ms)


def state_resync_required(
    now_ms: int,
    *,
    reason: ResyncReason,
    last_delivered_id: int,
    earliest_available_id: int,
    detail: str | None = None,
    start_after: int = 0,
) -> ChannelEvent:
    """Build the frame that reports unavailable events between two ids.

    `last_delivered_id` is the client's cursor, or the last replayed id if the replay budget was
    exceeded. `start_after` tells a client which id the position 0 of its own snapshot means.
    """
    data: dict[str, Any] = {"reason": reason}
    if detail is not None:
        data["detail"] = detail
    data["lastDeliveredId"] = last_delivered_id
    data["earliestAvailableId"] = earliest_available_id
    if start_after:
        data["startAfter"] = start_after
    return control_frame(STATE_RESYNC_REQUIRED, data, now_ms)


def replay_complete(now_ms: int, *, replayed: int, last_replayed_id: int | None) -> ChannelEvent:
    """Mark the end of a replay of ``replayed`` events."""
    data: dict[str, Any] = {"replayedCount": replayed}
    if last_replayed_id is not None:
        data["lastReplayedEventId"] = last_replayed_id
    return control_frame(REPLAY_COMPLETE, data, now_ms)


def stream_error(now_ms: int, *, kind: StreamErrorKind, error: str) -> ChannelEvent:
    """Build the frame that explains why a stream was closed or rejected."""
    return control_frame(STREAM_ERROR, {"error": error, "errorKind": kind}, now_ms)
