"""Incremental decoding of standard input and command output."""

from __future__ import annotations

import codecs
from typing import Final, cast

INVALID: Final = "\udcff"
"""Stands for undecodable bytes, so that the code that splits lines can report their line."""

ENCODING_EXAMPLES: Final = "--encoding cp1252, utf-16, or utf-16-le if it has no byte order mark"

_MARK_INVALID: Final = "tidegate.mark_invalid"


class Decoder:
    """Decodes chunks with `encoding`, or as UTF-8. A leading byte order mark is skipped."""

    def __init__(self, encoding: str | None = None) -> None:
        codecs.register_error(_MARK_INVALID, _mark_invalid)
        self._decoder = codecs.getincrementaldecoder(encoding or "utf-8")(_MARK_INVALID)
        self._is_at_start = True  # until the first character has been decoded

    def decode(self, chunk: bytes, *, final: bool = False) -> str:
        """Decode the next chunk, holding back an incomplete character unless `final`."""
        try:
            text = self._decoder.decode(chunk, final)
        except UnicodeError:  # utf-16 reports a missing byte order mark without calling the handler
            return f"{INVALID}\n"  # it will never decode a line end, so do not wait for one
        if text and self._is_at_start:
            self._is_at_start = False
            return text.removeprefix("\ufeff")
        return text


def _mark_invalid(error: UnicodeError) -> tuple[str, int]:
    return INVALID, cast("UnicodeDecodeError", error).end
