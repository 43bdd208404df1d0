"""Event type validation and reserved names."""

from __future__ import annotations

import re

DEFAULT_NAMESPACE = "default"
"""The namespace of a channel name without ``:``."""

STREAM_OPEN = "stream_open"
STATE_RESYNC_REQUIRED = "state_resync_required"
REPLAY_COMPLETE = "replay_complete"
SLOW_CLIENT_WARNING = "slow_client_warning"
CLIENT_EVICTED = "client_evicted"
STREAM_ERROR = "stream_error"
CHANNEL_SNAPSHOT = "channel_snapshot"
STREAM_CURSOR = "stream_cursor"

EVENT_UNSERIALIZABLE = "event_unserializable"
SESSION_CLOSED = "session_closed"

CONTROL_TYPES = frozenset(
    {
        STREAM_OPEN,
        STATE_RESYNC_REQUIRED,
        REPLAY_COMPLETE,
        SLOW_CLIENT_WARNING,
        CLIENT_EVICTED,
        STREAM_ERROR,
        CHANNEL_SNAPSHOT,
        STREAM_CURSOR,
    }
)
"""Types of control frames, which address one subscriber and have no id."""

RESERVED_TYPES = CONTROL_TYPES | {EVENT_UNSERIALIZABLE, SESSION_CLOSED}
"""Event types reserved for Tidegate."""

# EventSource fires its own ``open`` and ``error`` events, which a listener could confuse with ours.
_REFUSED = RESERVED_TYPES | {"open", "error"}

_EVENT_TYPE = re.compile(r"[A-Za-z0-9._:-]{1,128}", re.ASCII)

_PREVIEW_CHARS = 128


def is_event_type(value: object) -> bool:
    """Return whether applications may use `value` as an event type.

    A type has 1 to 128 characters from ``A-Z a-z 0-9 . _ : -``, and is not ``open``, ``error`` or a
    reserved name.
    """
    if not isinstance(value, str):
        return False
    # Convert to a plain str, because a subclass may override or disable hashing.
    name = str.__str__(value)
    return _EVENT_TYPE.fullmatch(name) is not None and name not in _REFUSED


def event_type_problem(value: str) -> tuple[str, str] | None:
    """Return an error code and message if `value` is not a valid event type."""
    if is_event_type(value):
        return None
    if value in RESERVED_TYPES:
        return (
            "reserved_event_type",
            f"the event type {value} is reserved for Tidegate; choose another type",
        )
    if value in _REFUSED:
        message = f"{value} is reserved by the browser's EventSource; choose another type"
    else:
        shown = ascii(value[:80]) + ("..." if len(value) > 80 else "")
        message = f"an event type must be 1 to 128 characters from A-Z a-z 0-9 . _ : -, not {shown}"
    return "invalid_event_type", message


def escape_type(value: object) -> str:
    """Format any value as at most 128 ASCII characters. Never raises, even if ``repr`` does."""
    try:
        # Truncate first: escaping a huge string would cost more than the publish.
        text = (
            str.__str__(value)[:_PREVIEW_CHARS]
            if isinstance(value, str)
            else repr(value)[:_PREVIEW_CHARS]
        )
        return text.encode("unicode_escape").decode("ascii")[:_PREVIEW_CHARS]
    except Exception:  # noqa: BLE001 - a custom __repr__ may raise anything
        return "<unprintable>"
