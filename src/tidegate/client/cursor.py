"""Parsing and validation of the cursors that resume a stream."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from typing import Final, Self

MAX_NUMBER: Final = 2**53 - 1
"""The highest event id: JavaScript's largest safe integer."""

# Tidegate's ids use only characters that need no escaping in a header.
_TEXT = re.compile(r"[A-Za-z0-9._~-]{1,4096}", re.ASCII)
# 24 characters for each of up to 200 channels.
_OPAQUE = re.compile(r"[A-Za-z0-9._~-]{1,8192}", re.ASCII)
_FOREIGN = re.compile(r"[^\x00-\x08\x0a-\x1f\x7f\ud800-\udfff]{1,65536}")
_EPOCH = re.compile(r"[A-Za-z0-9._~-]{1,128}", re.ASCII)
_PLAIN = re.compile(r"[0-9]{1,16}", re.ASCII)
_WITH_EPOCH = re.compile(r"([A-Za-z0-9._~-]+)-([0-9]{1,16})", re.ASCII)


def parse_epoch(header: str | None) -> str | None:
    """Return a ``Tidegate-Epoch`` header value if it is valid to send back, else ``None``."""
    return header if header is not None and _EPOCH.fullmatch(header) else None


@dataclass(frozen=True, slots=True)
class Cursor:
    """A resume position issued by the server.

    Attributes:
        text: the exact ``Last-Event-ID`` value.
        epoch: identifies the history; it changes when the history is reset.
        number: the event id; ``None`` for an opaque cursor.
        plain: `text` is a bare number, so the epoch is sent in ``Tidegate-Epoch``.
    """

    text: str
    epoch: str | None = None
    number: int | None = None
    plain: bool = False

    @classmethod
    def read(cls, text: str, epoch: str | None = None) -> Self | None:
        """Parse an SSE id; return ``None`` if it is empty or invalid.

        The id is a number, ``<epoch>-<number>`` or opaque. A bare number takes the response's
        `epoch`.
        """
        if _TEXT.fullmatch(text) is None:
            return None
        if _PLAIN.fullmatch(text):
            number = int(text)
            if number <= MAX_NUMBER:
                return cls(text, epoch, number, plain=True)
        elif found := _WITH_EPOCH.fullmatch(text):
            number = int(found[2])
            if number <= MAX_NUMBER:
                return cls(text, found[1], number)
        return cls(text)

    @classmethod
    def opaque(cls, text: str, epoch: str | None = None) -> Self | None:  # noqa: ARG003
        """Wrap a channel stream's SSE id unparsed; return ``None`` if it is empty or invalid."""
        return None if _OPAQUE.fullmatch(text) is None else cls(text)

    @classmethod
    def foreign(cls, text: str, epoch: str | None = None) -> Self | None:
        """Read any server's id, or return ``None`` if a header cannot carry it.

        As with ``EventSource``, the latest id always wins, even if it is a smaller number.
        """
        text = text.strip(" \t")
        if _FOREIGN.fullmatch(text) is None:
            return None
        return replace(cls.read(text, epoch) or cls(text), number=None)

    @classmethod
    def given_opaque(cls, last_event_id: int | str | None, epoch: str | None = None) -> Self | None:
        """Validate a channel cursor supplied by the caller.

        Raises:
            TypeError: `last_event_id` is not a string.
            ValueError: it is malformed, or `epoch` was also given.
        """
        if last_event_id is None:
            return None
        if not isinstance(last_event_id, str):
            raise TypeError(
                f"a channel cursor must be a string, not {type(last_event_id).__name__}; use "
                "stream.cursor"
            )
        if epoch is not None:
            raise ValueError("a channel cursor includes its epochs; omit epoch")
        cursor = cls.opaque(last_event_id)
        if cursor is None:
            raise ValueError("a cursor must be 1 to 8192 characters from A-Z a-z 0-9 . _ ~ -")
        return cursor

    @classmethod
    def given(cls, last_event_id: int | str | None, epoch: str | None = None) -> Self | None:
        """Validate a session cursor supplied by the caller.

        Args:
            last_event_id: the last received id (0 for none), or a cursor string.
            epoch: the epoch of a bare number; ignored without one. If omitted, a server restart is
                detected only when the number exceeds the server's latest id.

        Raises:
            TypeError: an argument has the wrong type.
            ValueError: the id is malformed or outside 0 to 2^53-1, or conflicts with `epoch`.
        """
        if last_event_id is None:
            return None
        if isinstance(last_event_id, bool) or not isinstance(last_event_id, int | str):
            raise TypeError(
                f"last_event_id must be an int or a str, not {type(last_event_id).__name__}"
            )
        if epoch is not None and not isinstance(epoch, str):
            raise TypeError(f"epoch must be a str, not {type(epoch).__name__}")
        if epoch is not None and _EPOCH.fullmatch(epoch) is None:
            raise ValueError("an epoch must be 1 to 128 characters from A-Z a-z 0-9 . _ ~ -")
        if isinstance(last_event_id, int) and not 0 <= last_event_id <= MAX_NUMBER:
            raise ValueError(f"last_event_id must be 0 to 2^53-1, not {last_event_id}")
        cursor = cls.read(str(last_event_id), epoch)
        if cursor is None:
            raise ValueError("a cursor must be 1 to 4096 characters from A-Z a-z 0-9 . _ ~ -")
        if epoch is not None and not cursor.plain and cursor.epoch != epoch:
            raise ValueError(
                "this cursor carries its own epoch; pass epoch only with a plain number"
            )
        return cursor

    def after(self, held: Cursor | None) -> Cursor:
        """Return the later of this newly received cursor and `held`.

        A cursor never moves back within an epoch. If the epochs differ or either cursor is opaque,
        the new one wins.
        """
        if (
            held is None
            or self.number is None
            or held.number is None
            or self.epoch != held.epoch
            or self.number > held.number
        ):
            return self
        return held
