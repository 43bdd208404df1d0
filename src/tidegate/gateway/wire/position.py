"""Positions: ordered event ids that are never reused within a channel.

A position is 16 characters encoding an increasing 8-byte number and 4 random bytes. The alphabet
preserves sort order, and omits ``-`` and ``.`` to avoid confusion with ``<epoch>-<n>`` ids.

A promoted replica or restored backup can reissue numbers. The random part lets a client that holds
a lost position detect the gap. It must be generated for each event and attempt, never derived from
the content.
"""

from __future__ import annotations

import re
from base64 import b64decode
from binascii import b2a_base64
from typing import Final

ALPHABET: Final = "0123456789ABCDEFGHIJKLMNOPQRSTUVWXYZ_abcdefghijklmnopqrstuvwxyz~"
"""64 characters that are safe in URLs and headers, in code point order."""

LENGTH: Final = 16

NONE: Final = ""
"""The position before the first event of an epoch; it sorts before all others."""

ZERO: Final = ALPHABET[0] * LENGTH
"""The fixed-width encoding of `NONE`."""

_STANDARD: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/"
_TO_OURS: Final = bytes.maketrans(_STANDARD, ALPHABET.encode("ascii"))
_TO_STANDARD: Final = bytes.maketrans(ALPHABET.encode("ascii"), _STANDARD)
_POSITION: Final = re.compile(r"[0-9A-Z_a-z~]{16}", re.ASCII)
_MAX_NUMBER: Final = 2**64 - 1


def pack(raw: bytes) -> str:
    """Encode a multiple of 3 bytes as a string with the same sort order."""
    return b2a_base64(raw, newline=False).translate(_TO_OURS).decode("ascii")


def unpack(text: str) -> bytes:
    """Reverse `pack` for a validated string."""
    return b64decode(text.encode("ascii").translate(_TO_STANDARD))


def make_position(number: int, random_part: bytes) -> str:
    """Encode a number above all earlier ones (1 to 2^64 - 1) and 4 fresh random bytes."""
    if not 1 <= number <= _MAX_NUMBER or len(random_part) != 4:
        raise ValueError("a position takes a number from 1 to 2^64-1 and 4 bytes")
    # `pack`, inlined for the publish path.
    return b2a_base64(number.to_bytes(8) + random_part, newline=False).translate(_TO_OURS).decode()


def number_of(position: str) -> int:
    """Return the number in a position; 0 for `NONE`."""
    return int.from_bytes(unpack(position)[:8], "big") if position else 0


def next_number(last: int, now_ms: int) -> int:
    """Return the time in milliseconds, or ``last + 1`` if that is greater.

    This preserves order within a millisecond and when the clock goes back.
    """
    return now_ms if now_ms > last else last + 1


def is_position(text: object) -> bool:
    """Return whether ``text`` is a valid position or `NONE`."""
    return isinstance(text, str) and (
        text == NONE or (_POSITION.fullmatch(text) is not None and text > ZERO)
    )
