"""Computes the edit that turns one result's JSON into the next. No I/O.

An edit is a list of steps. ``(start, length)`` copies bytes of the old UTF-8 text, and a string is
new text. js/src/client/results.ts applies it, and needs to know nothing of how the steps were
found.
"""

from __future__ import annotations

import re
from itertools import chain, islice, pairwise
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

Step = tuple[int, int] | str

_ROW_END: Final = re.compile(rb"[}\]],|\\n")
_WORD_END: Final = re.compile(rb"[,> ]")
_MAX_ROW: Final = 256
"""A longer row, such as a list of scalars or HTML without line breaks, is split into words."""

_MIN_COPY: Final = 32
"""A shorter match saves little, and is probably in the wrong row."""

_MAX_PIECES: Final = 50_000
"""Bounds the time and memory of a comparison. Later pieces count as new text."""

_MAX_CHUNK: Final = 8192


def compute_edit(old: bytes, new: bytes) -> list[Step]:
    """Return the steps that build ``new``, in linear time. Both texts must be valid UTF-8."""
    prefix = _find_character_start(new, _count_equal(old, 0, new, 0))
    suffix = _count_equal(old[prefix:][::-1], 0, new[prefix:][::-1], 0)
    while suffix and _is_continuation(new[-suffix]):
        suffix -= 1
    old_end = len(old) - suffix

    steps: list[Step] = []
    if prefix:
        steps.append((0, prefix))
    steps += _match_pieces(old[prefix:old_end], new[prefix : len(new) - suffix], prefix)
    if suffix:
        steps.append((old_end, suffix))
    return steps


def _match_pieces(old: bytes, new: bytes, offset: int) -> Iterator[Step]:
    """Yield the steps for the part that differs. ``offset`` is where it starts in the old text."""
    starts: dict[bytes, int] = {}
    for start, piece in islice(_split(old), _MAX_PIECES):
        starts.setdefault(piece, start)
    done = 0  # the bytes of `new` that the steps cover
    shift = 0  # from the last copy's place in `new` to its place in `old`
    for start, piece in islice(_split(new), _MAX_PIECES):
        if start < done:
            continue
        # Among equal pieces, the one in the same place is the most likely to start a long match.
        source = start + shift if old.startswith(piece, start + shift) else starts.get(piece)
        if source is None:
            continue
        end = _find_character_start(new, start + _count_equal(old, source, new, start))
        if done < start:
            yield new[done:start].decode()
        yield offset + source, end - start
        done = end
        shift = source - start
    if done < len(new):
        yield new[done:].decode()


def _split(text: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield each row or word with its offset. A short one includes some of what follows it."""
    row_ends = (found.end() for found in _ROW_END.finditer(text))
    for row_start, row_end in pairwise(chain([0], row_ends, [len(text)])):
        word_ends: Iterable[int] = ()
        if row_end - row_start > _MAX_ROW:
            word_ends = (found.end() for found in _WORD_END.finditer(text, row_start, row_end - 1))
        for start, end in pairwise(chain([row_start], word_ends, [row_end])):
            if start + _MIN_COPY <= len(text):
                yield start, text[start : max(end, start + _MIN_COPY)]


def _count_equal(old: bytes, old_start: int, new: bytes, new_start: int) -> int:
    """Return for how many bytes the texts agree from these offsets."""
    limit = min(len(old) - old_start, len(new) - new_start)
    count = 0
    size = 128  # of a chunk; it doubles, because most matches are short
    while count < limit:
        size = min(2 * size, _MAX_CHUNK, limit - count)
        old_chunk = old[old_start + count : old_start + count + size]
        new_chunk = new[new_start + count : new_start + count + size]
        if old_chunk != new_chunk:
            # The highest bit that differs is in the first byte that differs.
            differing = int.from_bytes(old_chunk) ^ int.from_bytes(new_chunk)
            return count + size - (differing.bit_length() + 7) // 8
        count += size
    return count


def _find_character_start(text: bytes, offset: int) -> int:
    while offset < len(text) and _is_continuation(text[offset]):
        offset -= 1
    return offset


def _is_continuation(byte: int) -> bool:
    return byte & 0xC0 == 0x80
