"""SSE frame encoder."""

from __future__ import annotations

from tidegate.errors import SseEncodeError
from tidegate.sse.decoder import MAX_RETRY_DIGITS

_RETRY_END = 10**MAX_RETRY_DIGITS
_NAMES = {"\r": "CR", "\n": "LF", "\0": "NUL"}


def encode(
    *,
    event: str | None = None,
    data: str | None = None,
    id: str | None = None,  # noqa: A002 - the SSE field name
    retry: int | None = None,
    comment: str | None = None,
) -> bytes:
    """Encode one frame, terminated by a blank line. Thread-safe.

    Fields are written in the order ``retry``, ``comment``, ``id``, ``event``, ``data``, with LF
    line endings. Values that would not survive decoding are rejected, except that line endings in
    `data` are normalized.

    Args:
        event: the event type. Clients treat ``""`` as ``message``.
        data: the payload, split into ``data:`` lines at CRLF, CR and LF only. ``""`` is one line.
        id: the new last event id. ``""`` clears the client's id.
        retry: the reconnection delay in milliseconds.
        comment: text that clients ignore, split like `data`.

    Returns:
        The UTF-8 frame, to be written in full; ``b""`` if no field was given.

    Raises:
        SseEncodeError: CR, LF or NUL in `id`, CR or LF in `event`, a lone surrogate, or a `retry`
            that is a bool or not a non-negative integer of at most 300 digits.
        TypeError: another argument is not ``str`` or ``None``.
    """
    # Concatenate, because formatting would render a str-based Enum member as Class.NAME.
    frame = ""
    if retry is not None:
        frame += "retry: " + _digits(retry) + "\n"
    if comment is not None:
        frame += ": " + _lines("comment", comment, "\n: ") + "\n"
    if id is not None:
        frame += "id: " + _one_line("id", id, "\r\n\0") + "\n"
    if event is not None:
        frame += "event: " + _one_line("event", event, "\r\n") + "\n"
    if data is not None:
        frame += "data: " + _lines("data", data, "\ndata: ") + "\n"
    if not frame:
        return b""
    frame += "\n"
    try:
        return frame.encode()
    except UnicodeEncodeError as error:
        line = frame[: error.start].rpartition("\n")[2]
        field = line.partition(":")[0] or "comment"
        code = ord(frame[error.start])
        raise SseEncodeError(
            field, f"U+{code:04X} is a lone surrogate and cannot be encoded as UTF-8"
        ) from None


def append_id(frame: bytes, event_id: bytes) -> bytes:
    """Add a valid id to an encoded frame, as its last field.

    Some clients, such as fetch-event-source, adopt an id as soon as they have read its line. If the
    id came first, a disconnect inside the data would make them resume after an event they lack.
    """
    return b"".join((frame[:-1], b"id: ", event_id, b"\n\n"))


def _text(field: str, value: object) -> str:
    if not isinstance(value, str):
        raise TypeError(f"SSE field {field!r} must be a str, not {type(value).__name__}")
    return value


def _one_line(field: str, value: str, forbidden: str) -> str:
    text = _text(field, value)
    for character in forbidden:
        if character in text:
            raise SseEncodeError(field, f"must not contain {_NAMES[character]}")
    return text


def _lines(field: str, value: str, joint: str) -> str:
    text = _text(field, value)
    if "\r" in text:
        text = text.replace("\r\n", "\n").replace("\r", "\n")
    # Not splitlines(): it also splits at U+2028, form feeds and more, which are data here.
    return text.replace("\n", joint)


def _digits(retry: object) -> str:
    if isinstance(retry, bool) or not isinstance(retry, int):
        raise SseEncodeError("retry", f"must be an int, not {type(retry).__name__}")
    if retry < 0:
        raise SseEncodeError("retry", "must not be negative")
    if retry >= _RETRY_END:
        raise SseEncodeError("retry", f"must not have more than {MAX_RETRY_DIGITS} digits")
    return str(int(retry))
