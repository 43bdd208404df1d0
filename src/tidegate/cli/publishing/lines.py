"""Splitting of command output into lines of bounded size."""

from __future__ import annotations

from dataclasses import dataclass

from tidegate.cli.publishing.encoding import Decoder

MAX_LINE_BYTES = 64 * 1024
"""Maximum bytes of a line per event."""


@dataclass(frozen=True, slots=True)
class Line:
    """A line of output, or part of an oversized line.

    Attributes:
        text: the line without its ending. Undecodable bytes are replaced with U+FFFD.
        partial: the line continues in the next `Line`.
    """

    text: str
    partial: bool = False


class LineSplitter:
    """Splits bytes at LF or CRLF, regardless of chunk boundaries.

    Oversized lines are split between characters, and all parts but the last are ``partial``.

    Args:
        limit: maximum bytes per part and in the buffer; at least 4, the longest character.
        encoding: that of the bytes; UTF-8 by default.

    Attributes:
        first_invalid: the number of the first line with undecodable bytes, if any.
    """

    __slots__ = ("_decoder", "_is_redrawn", "_limit", "_number", "_rest", "first_invalid")

    def __init__(self, limit: int = MAX_LINE_BYTES, encoding: str | None = None) -> None:
        self.first_invalid: int | None = None
        self._number = 1
        self._decoder = Decoder(encoding)
        self._limit = limit
        self._rest = b""
        self._is_redrawn = False  # whether `take_progress` has returned a part of the open line

    def feed(self, chunk: bytes) -> list[Line]:
        """Return the lines that `chunk` completes."""
        *whole, rest = (self._rest + self._transcode(chunk)).split(b"\n")
        lines: list[Line] = []
        for raw in whole:
            last = self._cut(raw, lines)
            lines.append(Line(_text(last.removesuffix(b"\r"))))
        if whole:
            self._is_redrawn = False
        self._rest = self._cut(rest, lines)
        return lines

    @property
    def has_progress(self) -> bool:
        """Whether the open line has a CR, as a progress bar does, and new text."""
        return bool(self._rest.strip(b"\r")) and (self._is_redrawn or b"\r" in self._rest)

    def take_progress(self) -> list[Line]:
        """Return that text as a part of its line."""
        if not self.has_progress:
            return []
        text = self._rest.removesuffix(b"\r")  # a final CR may be half of a CRLF
        self._rest = self._rest[len(text) :]
        self._is_redrawn = True
        return [Line(_text(text), partial=True)]

    def close(self) -> list[Line]:
        """Return any unterminated last line and clear the buffer."""
        lines: list[Line] = []
        rest = self._cut(self._rest + self._transcode(b"", final=True), lines)
        self._rest = b""
        if rest or self._is_redrawn:
            lines.append(Line(_text(rest)))
        self._is_redrawn = False
        return lines

    def _transcode(self, chunk: bytes, *, final: bool = False) -> bytes:
        # The limit counts bytes of UTF-8, in which the decoder's `INVALID` becomes 0xFF.
        data = self._decoder.decode(chunk, final=final).encode("utf-8", "surrogateescape")
        if self.first_invalid is None:
            valid, invalid, _ = data.partition(b"\xff")
            self._number += valid.count(b"\n")
            if invalid:
                self.first_invalid = self._number
        return data

    def _cut(self, raw: bytes, lines: list[Line]) -> bytes:
        """Append parts of an oversized line to `lines`, and return the remainder."""
        start = 0
        limit = self._limit
        while len(raw) - start > limit:
            end = _boundary(raw, start + limit)
            lines.append(Line(_text(raw[start:end]), partial=True))
            start = end
        return raw[start:] if start else raw


def _boundary(raw: bytes, end: int) -> int:
    """Step back from ``end`` to the start of a UTF-8 character, at most 3 bytes."""
    for position in range(end, end - 4, -1):
        if raw[position] & 0xC0 != 0x80:
            return position
    return end  # not UTF-8 at all


def _text(raw: bytes) -> str:
    return raw.decode("utf-8", "replace")
