"""Encodes event, control and closing frames as SSE bytes. No I/O."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from tidegate.channel.frames import stream_error
from tidegate.sse import encode

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.channel import ChannelEvent


HEARTBEAT: Final = encode(comment="hb")
"""The comment written to idle streams."""

_RETRY: Final = re.compile(rb"retry: (\d+)\n\n")


def event_bytes(event: ChannelEvent, body: bytes, prefix: bytes) -> bytes:
    """Encode an event with its JSON envelope `body`. Control frames get no ``id:`` line.

    `prefix` is ``<epoch>-`` or empty. This hot path skips the checks of `tidegate.sse.encode`: the
    id is a number, the type is validated and compact JSON has no line breaks.
    """
    event_type = event.wire_type.encode("ascii")
    if event.id is None:
        return b"event: %b\ndata: %b\n\n" % (event_type, body)
    return b"id: %b%d\nevent: %b\ndata: %b\n\n" % (prefix, event.id, event_type, body)


def control_bytes(frame: ChannelEvent) -> bytes:
    """Encode a control frame."""
    return event_bytes(frame, frame.to_json(), b"")


def retry_bytes(milliseconds: float, start_id: str | None = None) -> bytes:
    """Encode the client's reconnect delay, and optionally its cursor before any event."""
    if start_id is not None:
        return b"retry: %d\nid: %b\n\n" % (round(milliseconds), start_id.encode("ascii"))
    return b"retry: %d\n\n" % round(milliseconds)


def has_retry(frames: bytes) -> bool:
    """Return whether encoded frames start with a reconnect delay."""
    return _RETRY.match(frames) is not None


def extend_retry(frames: bytes, milliseconds: float) -> bytes:
    """Add to the reconnect delay with which encoded frames start, if they do."""
    match = _RETRY.match(frames)
    if match is None:
        return frames
    return retry_bytes(int(match[1]) + milliseconds) + frames[match.end() :]


def jittered(low: float, high: float, rng: Callable[[], float]) -> float:
    """Return a random number between `low` and `high`, to spread out reconnects."""
    return low + (high - low) * rng()


def token_expired_bytes(retry_ms: float, now_ms: int) -> bytes:
    """Encode the closing frames for expired credentials, including the reconnect delay."""
    error = "your credentials have expired; reconnect with new credentials and your cursor"
    frame = stream_error(now_ms, kind="token_expired", error=error)
    return retry_bytes(retry_ms) + control_bytes(frame)


def revoked_bytes(now_ms: int) -> bytes:
    """Encode the closing frame for revoked credentials."""
    error = "your credentials have been revoked"
    return control_bytes(stream_error(now_ms, kind="revoked", error=error))
