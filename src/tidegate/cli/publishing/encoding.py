"""Incremental conversion of standard input and command output to UTF-8."""

from __future__ import annotations

import codecs
from typing import Final, cast

from tidegate._internal.serialization import bom_encoding

_BOMS: Final = (codecs.BOM_UTF8, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)
_MARK_INVALID: Final = "tidegate.mark_invalid"


class Transcoder:
    """Converts chunks to UTF-8. A byte order mark overrides `encoding`.

    Undecodable input becomes the byte 0xFF, which is invalid in UTF-8, so the code that splits
    lines can report where it occurred.
    """

    def __init__(self, encoding: str | None = None) -> None:
        codecs.register_error(_MARK_INVALID, _mark_invalid)
        self.encoding = codecs.lookup(encoding or "utf-8").name
        self._head = b""
        self._decoder: codecs.IncrementalDecoder | None = None

    def feed(self, chunk: bytes, *, final: bool = False) -> bytes:
        """Convert the next chunk, holding back an incomplete character unless `final`."""
        if self._decoder is None:
            chunk = self._head + chunk
            if not final and any(bom.startswith(chunk) for bom in _BOMS):
                self._head = chunk
                return b""
            if self.encoding in {"utf-16", "utf-32"}:
                self.encoding += "-le"  # the Windows byte order; Python would require a mark
            codec = bom_encoding(chunk) or self.encoding
            self.encoding = codec.removesuffix("-sig")
            self._decoder = codecs.getincrementaldecoder(codec)(_MARK_INVALID)
        return self._decoder.decode(chunk, final).encode("utf-8", "surrogateescape")


def _mark_invalid(error: UnicodeError) -> tuple[str, int]:
    return "\udcff", cast("UnicodeDecodeError", error).end
