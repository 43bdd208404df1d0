"""Recognizes raw SQL that writes a watched table, which neither ORM can describe."""

from __future__ import annotations

import logging
import re
from typing import Final

_LOG: Final = logging.getLogger("tidegate.live")
_VERB: Final = re.compile(r"(?i)\b(?:INSERT|REPLACE|UPDATE|DELETE|TRUNCATE|MERGE|COPY)\b")
_DEFINITION: Final = re.compile(r"(?i)\s*(?:CREATE|ALTER|DROP|GRANT|REVOKE|EXPLAIN|COMMENT)\b")
_NOT_CODE: Final = re.compile(r"'[^']*'|--[^\n]*|/\*.*?\*/", re.DOTALL)
_PART: Final = r"""(?:"[^"]+"|`[^`]+`|\[[^\]]+\]|[\w$]+)"""
_TABLE: Final = rf"{_PART}(?:\s*\.\s*{_PART})*"
_MODIFIERS: Final = r"(?:\s+(?:OR\s+\w+|LOW_PRIORITY|HIGH_PRIORITY|QUICK|IGNORE))*"
_WRITE: Final = re.compile(
    rf"""\b(?:
        (?:(?:INSERT|REPLACE|MERGE){_MODIFIERS}(?:\s+INTO)? | UPDATE{_MODIFIERS}
        | DELETE{_MODIFIERS}(?:\s+{_PART})?\s+FROM) \s+ (?:ONLY\s+)? ({_TABLE})
        | TRUNCATE\s+(?:TABLE\s+)?(?:ONLY\s+)? ({_TABLE}(?:\s*,\s*{_TABLE})*)
        | COPY\s+({_TABLE})\s*(?:\([^)]*\))?\s*FROM\b
    )""",
    re.IGNORECASE | re.VERBOSE,
)


def find_written_tables(sql: str) -> set[str]:
    """Return the tables that a statement writes, in lower case and without their schemas."""
    if not _VERB.search(sql) or _DEFINITION.match(code := _NOT_CODE.sub(" ", sql)):
        return set()
    return {
        re.findall(_PART, table)[-1].strip('"`[]').lower()
        for groups in _WRITE.findall(code)
        for table in re.findall(_TABLE, "".join(groups))
    }


def publishes_by_hand(sql: str) -> bool:
    """Return whether a statement calls ``tidegate_publish``."""
    return "tidegate_publish" in sql or "TIDEGATE_PUBLISH" in sql


def warn_about_raw_write(table: str, publish: str, suppress: str) -> None:
    """Log that a transaction changed a table unseen, with the names of the caller's remedies."""
    _LOG.warning(
        "Raw SQL wrote the watched table %r, so no page will show that change. Write it through "
        "the ORM, call %s in the same transaction, or add a trigger that calls tidegate_publish. "
        "If no event is wanted, use `with %s:`. Logged only once.",
        table,
        publish,
        suppress,
    )
