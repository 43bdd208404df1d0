"""The event envelope and the limits that apply on every transport. No I/O."""

from __future__ import annotations

import re
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct, field

from tidegate._internal.event_type import DLQ_PREFIX as DLQ_PREFIX  # noqa: PLC0414
from tidegate._internal.event_type import MAX_TYPE as MAX_TYPE  # noqa: PLC0414
from tidegate._internal.event_type import check_type as check_type  # noqa: PLC0414
from tidegate.errors import PayloadTooLarge

if TYPE_CHECKING:
    from collections.abc import Mapping


MAX_BODY_BYTES: Final = 1024 * 1024
"""The limit for the JSON payload, excluding envelope attributes."""
MAX_HEADERS: Final = 32
"""The limit for user headers. Tidegate's own are not counted."""
MAX_HEADER_KEY_BYTES: Final = 128
MAX_HEADER_VALUE_BYTES: Final = 1024
MAX_SOURCE: Final = 128
MAX_CORRELATION_ID: Final = 128
MAX_GROUP: Final = 128
MAX_KEY_BYTES: Final = 255

OWN_HEADERS: Final = frozenset(
    {
        "traceparent",
        "tracestate",
        "tidegate.dlq",
        "tidegate.error",
        "tidegate.attempts",
        "tidegate.group",
        "tidegate.causation_id",
    }
)
"""Headers that Tidegate sets itself."""

_TRACEPARENT = re.compile(
    r"(?!ff)[0-9a-f]{2}-(?!0{32})([0-9a-f]{32})-(?!0{16})([0-9a-f]{16})-[0-9a-f]{2}(?:-.*)?"
)


class Envelope[PayloadT = Any](
    Struct,
    frozen=True,
    omit_defaults=True,
    forbid_unknown_fields=True,  # `tidegate.events.codec` turns them into headers
    tag_field="specversion",
    tag="1.0",
    rename={
        "occurred_at": "time",
        "published_at": "tidegatepublished",
        "correlation_id": "correlationid",
        "headers": "tidegateheaders",
        "key": "partitionkey",
        "payload": "data",
    },
):
    """An event with its metadata, as handlers and middleware see it.

    ``Envelope[UserCreated]`` types the payload; the default is ``Any``. Treat the headers as
    read-only, and make changes with ``msgspec.structs.replace(envelope, headers=...)``.
    """

    id: str
    """A UUIDv7 or the caller's id. It is stable across redeliveries; the inbox relies on it."""
    type: str
    """The event's type, such as ``user.created``."""
    occurred_at: datetime
    """When it happened, in UTC."""
    published_at: datetime
    """When it was published, in UTC."""
    payload: PayloadT
    """An instance of the declared class, decoded JSON or raw JSON. At most 1 MiB as JSON."""
    source: str = field(default_factory=lambda: "tidegate")  # a plain default would not be encoded
    """The name of the publishing service, of at most 128 characters."""
    correlation_id: str = ""
    """Links related events, e.g. by request id. It may be empty, or have up to 128 characters."""
    headers: dict[str, str] = field(default_factory=dict)
    """Extra metadata: up to 32 headers besides Tidegate's own.

    A name has at most 128 bytes, and a value at most 1,024.
    """
    key: str | None = None
    """Events with the same key are handled in order. Events without a key are unordered.

    A key has at most 255 bytes.
    """

    @property
    def trace_id(self) -> str:
        """The W3C trace id (32 hexadecimal digits), or an empty string."""
        return self._trace(1)

    @property
    def span_id(self) -> str:
        """The span that published it, 16 hexadecimal digits; empty if none did."""
        return self._trace(2)

    def _trace(self, part: int) -> str:
        found = _TRACEPARENT.fullmatch(self.headers.get("traceparent", ""))
        return found[part] if found else ""


def check_group(group: str) -> None:
    """Raise `ValueError` unless the group name is 1 to 128 printable characters."""
    _check_text("group", group, MAX_GROUP)


def check_headers(headers: Mapping[Any, Any]) -> None:
    """Validate event headers.

    Raises:
        PayloadTooLarge: more than 32 user headers, a name over 128 bytes or a value over 1,024.
        ValueError: a name is empty, or a name or value is not a string.
    """
    for name, value in headers.items():
        if not isinstance(name, str) or not isinstance(value, str) or not name:
            raise ValueError(
                f"header {name!a} must have a non-empty string name and a string value, got "
                f"{value!a}"
            )
        size = _bytes("header", name)
        if size > MAX_HEADER_KEY_BYTES:
            what = "the name of a header has too many bytes"
            raise PayloadTooLarge(what, size, MAX_HEADER_KEY_BYTES)
        size = _bytes("header", value)
        if size > MAX_HEADER_VALUE_BYTES:
            what = f"header {name!a} has too many bytes"
            raise PayloadTooLarge(what, size, MAX_HEADER_VALUE_BYTES)
    if len(headers) > MAX_HEADERS:
        users = len(headers.keys() - OWN_HEADERS)
        if users > MAX_HEADERS:
            raise PayloadTooLarge("an event has too many headers", users, MAX_HEADERS)


def check_envelope(envelope: Envelope) -> None:
    """Validate all envelope fields except the payload.

    Raises:
        InvalidEventType: the event type is invalid.
        PayloadTooLarge: see `check_headers`.
        ValueError: another field is empty or too long, or a time is naive.
    """
    check_type(envelope.type)
    _check_text("id", envelope.id, 128)
    _check_text("source", envelope.source, MAX_SOURCE)
    if envelope.correlation_id:
        _check_text("correlation_id", envelope.correlation_id, MAX_CORRELATION_ID)
    # Publishers and middleware can pass any type.
    key: Any = envelope.key
    times: tuple[Any, ...] = envelope.occurred_at, envelope.published_at
    if key is not None and not (isinstance(key, str) and 1 <= _bytes("key", key) <= MAX_KEY_BYTES):
        raise ValueError(
            f"an event's key must be a string of 1 to {MAX_KEY_BYTES} bytes, not {key!a}"
        )
    if any(not isinstance(time, datetime) or time.tzinfo is None for time in times):
        raise ValueError("an event's times must be timezone-aware datetimes; use datetime.now(UTC)")
    if envelope.headers:
        check_headers(envelope.headers)


def check_body(event_type: str, body: bytes) -> None:
    """Raise `PayloadTooLarge` if the JSON payload exceeds 1 MiB."""
    if len(body) > MAX_BODY_BYTES:
        what = f"the payload of {event_type} has too many bytes"
        raise PayloadTooLarge(what, len(body), MAX_BODY_BYTES)


def _check_text(what: str, text: Any, limit: int) -> None:
    if not isinstance(text, str) or not 1 <= len(text) <= limit or not text.isprintable():
        shown = ascii(text)[:80]
        raise ValueError(
            f"an event's {what} must be 1 to {limit} printable characters, not {shown}"
        )


def _bytes(what: str, text: str) -> int:
    if text.isascii():
        return len(text)
    try:
        return len(text.encode())
    except UnicodeEncodeError:
        raise ValueError(f"an event's {what} contains a lone surrogate: {text!a}") from None
