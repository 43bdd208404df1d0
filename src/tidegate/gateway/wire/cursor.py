"""Encode and validate cursors, which hold a stream's position in each channel for any node.

::

    1 ABCDE . NNNNEEEEPPPPPPPPPPPPPPPP NNNNEEEEPPPPPPPPPPPPPPPP ...     (without the spaces)
    | check   name 4, epoch 4, position 16: a slot of 24 characters for each channel
    version

Names and epochs are stored as 3-byte hashes. A collision is harmless, because a position's 4 random
bytes do not link in another channel. Slot order is irrelevant.

The checksum is a sum over the slots, so one slot can be replaced in O(1). Each contributes the
square of its CRC in a prime field. A plain CRC is linear, so swapping a character between two slots
would often cancel out.
"""

from __future__ import annotations

import re
from functools import lru_cache
from hashlib import blake2b
from typing import TYPE_CHECKING, Final
from zlib import crc32

import msgspec

from tidegate.gateway.wire.position import ALPHABET, NONE, ZERO, pack

if TYPE_CHECKING:
    from collections.abc import Sequence


MAX_SLOTS: Final = 200
"""The maximum number of channels in a cursor."""

SLOT_LENGTH: Final = 24

AFTER_LOSS: Final = "earliest"
"""The ``Last-Event-ID`` response header after a loss, as in Mercure.

It is no valid cursor, so a client that adopts it still receives a resync.
"""

_VERSION: Final = b"1"
_HASH_BYTES: Final = 3
HASH_LENGTH: Final = 4
PRIME: Final = 2**30 - 35
"""The largest prime that 5 characters hold."""
_HEAD_LENGTH: Final = 7
_MAX_LENGTH: Final = _HEAD_LENGTH + MAX_SLOTS * SLOT_LENGTH
_FORM = re.compile(
    rf"{_VERSION.decode()}[{ALPHABET}]{{5}}\.(?:[{ALPHABET}]{{{SLOT_LENGTH}}}){{1,{MAX_SLOTS}}}",
    re.ASCII,
)
_PAIRS: Final = tuple((a + b).encode() for a in ALPHABET for b in ALPHABET)
_LAST: Final = tuple(f"{digit}.".encode() for digit in ALPHABET)


class CursorSlot(msgspec.Struct, eq=False, gc=False):
    """An encoded channel position. Immutable and shared between cursors.

    Attributes:
        text: 24 ASCII characters.
        check: its contribution to the cursor's checksum.
    """

    text: bytes
    check: int

    def __repr__(self) -> str:
        return f"CursorSlot({self.text!r})"


@lru_cache(maxsize=256)  # a resume needs it for the cursor and for the channel
def name_hash(name: str) -> str:
    """Return the 4-character hash of a channel name."""
    raw = name.encode("utf-8", "surrogatepass")
    return pack(blake2b(raw, digest_size=_HASH_BYTES).digest())


def epoch_hash(epoch: str) -> str:
    """Return the 4-character hash of an epoch."""
    raw = epoch.encode("utf-8", "surrogatepass")
    return pack(blake2b(raw, digest_size=_HASH_BYTES, person=b"tidegate epoch").digest())


def make_slot(prefix: str, epoch_text: str, position: str) -> CursorSlot:
    """Build a slot from a `name_hash`, an `epoch_hash` and the last position ("" if none)."""
    text = (prefix + epoch_text + (position or ZERO)).encode()
    return CursorSlot(text, checksum(text))


def checksum(text: bytes) -> int:
    """Return a slot's contribution to the checksum."""
    return crc32(text) ** 2 % PRIME


class CursorWriter:
    """Maintains one stream's cursor. Raises `ValueError` unless given 1 to `MAX_SLOTS` slots."""

    __slots__ = ("_slots", "_sum")

    def __init__(self, slots: Sequence[CursorSlot]) -> None:
        if not 1 <= len(slots) <= MAX_SLOTS:
            raise ValueError(f"a cursor must have 1 to {MAX_SLOTS} slots, not {len(slots)}")
        self._slots = list(slots)
        self._sum = sum([slot.check for slot in slots]) % PRIME

    def copy(self) -> CursorWriter:
        """Return an independent copy."""
        return CursorWriter(self._slots)

    def replace(self, index: int, slot: CursorSlot) -> None:
        """Replace one channel's slot and update the checksum in O(1)."""
        slots = self._slots
        self._sum = (self._sum + slot.check - slots[index].check) % PRIME
        slots[index] = slot

    def encode_each(self, index: int, slots: Sequence[CursorSlot]) -> list[bytes]:
        """Return the cursor that each of ``slots`` would give in place of one channel's slot."""
        texts = [slot.text for slot in self._slots]
        before = b"".join(texts[:index])
        after = b"".join(texts[index + 1 :])
        others = self._sum - self._slots[index].check
        return [
            encode_cursor((others + slot.check) % PRIME, before + slot.text + after)
            for slot in slots
        ]

    def text(self) -> str:
        """Return the cursor: 7 characters and 24 for each channel."""
        return encode_cursor(self._sum, b"".join([slot.text for slot in self._slots])).decode()


class ParsedCursor(msgspec.Struct, gc=False):
    """A client's cursor with a valid checksum and ``count`` slots."""

    count: int
    _locations: dict[str, dict[tuple[str, str], None]]  # by name hash

    def find(self, name: str) -> list[tuple[str, str]]:
        """Return a channel's candidate pairs of `epoch_hash` and position ("" if none).

        There are several only if name hashes collide; at most one then belongs to the channel.
        """
        return list(self._locations.get(name_hash(name), ()))


def parse_cursor(text: object) -> ParsedCursor | None:
    """Validate and parse a client's cursor. Return ``None`` if it is invalid; never raise."""
    if not isinstance(text, str) or (end := len(text)) > _MAX_LENGTH or not _FORM.fullmatch(text):
        return None
    locations: dict[str, dict[tuple[str, str], None]] = {}
    check = 0
    for at in range(_HEAD_LENGTH, end, SLOT_LENGTH):
        slot = text[at : at + SLOT_LENGTH]
        name = slot[:HASH_LENGTH]
        position = slot[2 * HASH_LENGTH :]
        location = slot[HASH_LENGTH : 2 * HASH_LENGTH], NONE if position == ZERO else position
        if location in (others := locations.setdefault(name, {})):
            return None
        others[location] = None
        check += checksum(slot.encode())
    if encode_cursor(check % PRIME, b"").decode() != text[:_HEAD_LENGTH]:
        return None
    return ParsedCursor((end - _HEAD_LENGTH) // SLOT_LENGTH, locations)


def encode_cursor(check: int, slots: bytes) -> bytes:
    """Return the cursor with a checksum and the text of its slots."""
    # Five digits of 6 bits: two pairs, and one with the dot.
    first = _PAIRS[check >> 18]
    second = _PAIRS[check >> 6 & 4095]
    return b"".join((_VERSION, first, second, _LAST[check & 63], slots))
