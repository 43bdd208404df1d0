"""Terminal-safe formatting of event fields."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from typing import Any


def printable(text: str) -> str:
    r"""Escape non-printable characters as ``\uXXXX``; tabs and line endings become spaces.

    JSON keeps its meaning: the escapes are valid in strings, and raw tabs and line endings occur
    only between tokens.
    """
    if text.isprintable():
        return text
    return "".join(map(_printable_character, text))


def compact(data: Any) -> str:
    """Format a value as one line of terminal-safe JSON."""
    return printable(json.dumps(data, ensure_ascii=False, separators=(",", ":")))


def format_timestamp(meta: Any) -> str:
    """Return the time of day of an event, ``HH:MM:SS.mmmZ``, or ``""`` if it has none."""
    stamp = meta.get("serverTimestamp") if isinstance(meta, dict) else None
    if not isinstance(stamp, int | float) or isinstance(stamp, bool):
        return ""
    try:
        moment = datetime.fromtimestamp(stamp / 1000, UTC)
    except OverflowError, OSError, ValueError:
        return ""
    return moment.strftime("%H:%M:%S.") + f"{moment.microsecond // 1000:03d}Z"


def _printable_character(character: str) -> str:
    if character.isprintable():
        return character
    if character in "\t\n\r":
        return " "
    code = ord(character)
    if code > 0xFFFF:
        code -= 0x10000
        return f"\\u{0xD800 + (code >> 10):04x}\\u{0xDC00 + (code & 0x3FF):04x}"
    return f"\\u{code:04x}"
