"""Appends columns to the text of a statement's ``RETURNING``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence


LABEL: Final = "tidegate__"
"""Starts the name of each appended column."""

_ENDING: Final = re.compile(r"(?i)\s(RETURNING|LIMIT)\s|(?:;\s*|--.*)\Z")
_MAX_ENDING: Final = 2000
"""Characters. A bulk insert may have millions."""

_MAY_FOLLOW: Final = re.compile(r"(?i)\s*(?:\Z|[;)]|--|/\*|ORDER\s|LIMIT\s)")
"""What is valid after ``RETURNING``."""


def can_append(sql: str, *, has_returning: bool) -> bool:
    """Return whether `build_returning` may follow SQL that text or a custom compiler has ended."""
    for found in _ENDING.finditer(sql, len(sql) - _MAX_ENDING):
        keyword = (found[1] or "").upper()
        rest = sql[found.end() :]
        is_nested = rest.count(")") > rest.count("(")
        is_known = keyword == "RETURNING" and has_returning
        limits_source = keyword == "LIMIT" and "INSERT " in sql  # INSERT ... SELECT
        if not (is_nested or is_known or limits_source):
            return False
    return True


def build_returning(expressions: Sequence[str], *, has_returning: bool) -> str:
    """Return the SQL to append to a statement."""
    labelled = ", ".join(f"{value} AS {LABEL}{n}" for n, value in enumerate(expressions))
    return f"{',' if has_returning else ' RETURNING'} {labelled}"


def move_to_end(sql: str, appended: str) -> str:
    """Move our clause behind one that an application's hook has added, or else remove it."""
    original, _, added = sql.partition(appended)
    if _MAY_FOLLOW.match(added):
        return sql
    if can_append(original + added, has_returning=appended.startswith(",")):
        return original + added + appended
    return original + added
