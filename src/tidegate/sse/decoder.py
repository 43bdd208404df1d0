"""Incremental SSE parser (WHATWG HTML 9.2.6)."""

from __future__ import annotations

import sys
from typing import Final, NamedTuple

from tidegate.errors import SseDecoderClosed, SseLimitExceeded

DEFAULT_MAX_BYTES: Final = 16 * 1024 * 1024
"""Default size limit for a line and for an event."""

MAX_RETRY_DIGITS: Final = 300
"""Longer ``retry`` values are ignored.

int() rejects very long strings, and any number up to this length also fits in a float.
"""

_BOM: Final = b"\xef\xbb\xbf"
_CR: Final = 0x0D
_LF: Final = 0x0A


class ServerSentEvent(NamedTuple):
    """An event as ``EventSource`` would dispatch it.

    Attributes:
        type: the event's type, never empty.
        data: the payload, its lines joined by LF.
        id: the most recent id, from this or an earlier event; ``""`` if there is none.
    """

    type: str = "message"
    data: str = ""
    id: str = ""


# NamedTuple's own constructor costs three times as much, and it runs once for each event.
_new_event: Final = tuple.__new__


class Decoder:
    """Decodes one SSE response, returning each event as soon as it is complete.

    Invalid UTF-8 becomes U+FFFD, unknown lines are ignored, and chunk boundaries do not matter.
    After a reconnect, create a new decoder with the old one's `last_event_id`.

    It buffers at most one line and one event's data. Not thread-safe.

    Args:
        last_event_id: the id from which the request resumes.
        max_line_bytes: limit on a line as received, excluding its ending. With ``None``, memory use
            is unbounded.
        max_event_bytes: limit on an event's ``data`` values as received, joined by LF; ``None``
            disables it. Other fields and comments are subject only to the line limit.

    Raises:
        ValueError: a limit is less than 1.
    """

    __slots__ = (
        "_after_cr",
        "_at_start",
        "_closed",
        "_data",
        "_failure",
        "_id",
        "_last_event_id",
        "_max_event_bytes",
        "_max_line_bytes",
        "_retry",
        "_type",
        "_unfinished",
    )

    def __init__(
        self,
        *,
        last_event_id: str = "",
        max_line_bytes: int | None = DEFAULT_MAX_BYTES,
        max_event_bytes: int | None = DEFAULT_MAX_BYTES,
    ) -> None:
        for bound in (max_line_bytes, max_event_bytes):
            if bound is not None and bound < 1:
                raise ValueError(
                    f"a size limit must be at least 1 byte, or None for no limit, not {bound}"
                )
        self._max_line_bytes = sys.maxsize if max_line_bytes is None else max_line_bytes
        self._max_event_bytes = sys.maxsize if max_event_bytes is None else max_event_bytes
        self._last_event_id = last_event_id
        self._retry: int | None = None
        self._unfinished = bytearray()  # the unterminated line
        self._at_start = True  # a BOM may precede the first line
        self._after_cr = False  # a following LF completes a CRLF
        self._data: bytes | bytearray | None = None  # without the last LF; None: no data line yet
        self._type = ""
        # Becomes last_event_id at the blank line. The standard initializes it empty, so an event
        # without an id would erase the resume cursor. Like browsers, we keep the cursor.
        self._id = last_event_id
        self._failure: tuple[str, int] | None = None
        self._closed = False

    @property
    def last_event_id(self) -> str:
        """The id to send in ``Last-Event-ID`` when reconnecting.

        It advances only at a blank line, even one that dispatches no event, so a truncated event is
        requested again.
        """
        return self._last_event_id

    @property
    def retry(self) -> int | None:
        """The latest ``retry`` value in milliseconds, if any.

        It can have up to 300 digits, so cap it before sleeping.
        """
        return self._retry

    def feed(self, chunk: bytes | bytearray | memoryview) -> list[ServerSentEvent]:
        """Return the events that `chunk` completes, oldest first.

        A trailing CR ends its line immediately, and a following LF is skipped.

        Parsing stops when a limit is exceeded. If complete events precede that point, they are
        returned and the next call raises, so none is lost. Use ``feed(b"")`` to check for a pending
        error.

        Raises:
            SseLimitExceeded: a line or event is too large. Every later call raises too.
            SseDecoderClosed: the decoder is closed.
            TypeError: ``chunk`` is not bytes-like.
        """
        self._raise_failure()
        if self._closed:
            raise SseDecoderClosed
        if not isinstance(chunk, bytes):
            chunk = bytes(memoryview(chunk))  # rejects an int, which bytes() would accept
        events = self._interpret(self._split(chunk))
        if not events:
            self._raise_failure()
        return events

    def close(self) -> None:
        """Discard any incomplete event and its id. Idempotent.

        `last_event_id` and `retry` remain readable.
        """
        self._closed = True
        self._unfinished = bytearray()
        self._data = None

    def _raise_failure(self) -> None:
        if self._failure is not None:
            raise SseLimitExceeded(*self._failure)

    def _split(self, chunk: bytes) -> list[bytes]:
        """Return the lines that `chunk` completes, stopping at an oversized one."""
        if self._after_cr and chunk:
            self._after_cr = False
            if chunk[0] == _LF:
                chunk = chunk[1:]
        if not chunk:
            return []
        unfinished = self._unfinished
        longest = len(unfinished) + len(chunk)
        lines = chunk.splitlines()  # bytes split only at CRLF, CR and LF
        end = chunk[-1]
        self._after_cr = end == _CR
        rest = b"" if end in (_LF, _CR) else lines.pop()
        if lines and unfinished:
            unfinished += lines[0]
            lines[0] = bytes(unfinished)
            unfinished.clear()
        unfinished += rest
        if longest > self._max_line_bytes:
            lines = self._bounded(lines)
        if self._at_start and lines:
            self._at_start = False
            lines[0] = lines[0].removeprefix(_BOM)
        return lines

    def _bounded(self, lines: list[bytes]) -> list[bytes]:
        """The lines before the first one that is too long."""
        bound = self._max_line_bytes
        for index, line in enumerate(lines):
            if len(line) > bound:
                self._failure = ("line", bound)
                return lines[:index]
        if len(self._unfinished) > bound:
            self._failure = ("line", bound)
        return lines

    def _interpret(self, lines: list[bytes]) -> list[ServerSentEvent]:
        """Parse lines into events, stopping at an oversized event."""
        # Splitting before decoding is safe: an ASCII byte is never part of a UTF-8 sequence. This
        # is the hot loop, so its state is kept in locals.
        events: list[ServerSentEvent] = []
        data = self._data
        type_ = self._type
        id_ = self._id
        bound = self._max_event_bytes
        for line in lines:
            if not line:
                self._last_event_id = id_
                if data is not None:
                    text = data.decode("utf-8", "replace")
                    events.append(_new_event(ServerSentEvent, (type_ or "message", text, id_)))
                    data = None
                type_ = ""
                continue
            name, _, value = line.partition(b":")
            if value[:1] == b" ":
                value = value[1:]
            if name == b"data":
                if data is None:
                    data = value
                else:
                    if isinstance(data, bytes):
                        data = bytearray(data)  # avoids quadratic copying
                    data += b"\n"
                    data += value
                if len(data) > bound:
                    self._failure = ("event", bound)
                    break  # takes precedence over an oversized line later in the chunk
            elif name == b"id" and b"\0" not in value:
                id_ = value.decode("utf-8", "replace")
            elif name == b"event":
                type_ = value.decode("utf-8", "replace")
            elif name == b"retry":
                self._take_retry(value)
        self._data = data
        self._type = type_
        self._id = id_
        return events

    def _take_retry(self, value: bytes) -> None:
        if value.isdigit():  # for bytes, this accepts only ASCII digits
            digits = value.lstrip(b"0") or b"0"
            if len(digits) <= MAX_RETRY_DIGITS:
                self._retry = int(digits)
