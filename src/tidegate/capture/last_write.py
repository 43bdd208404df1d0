"""Keeps the event of raw SQL out of ``lastval()``, ``changes()`` and ``ROW_COUNT()``.

They describe a connection's last write, which would be the insert of that event. PostgreSQL's value
is restored through a temporary sequence. The other two cannot be set, so the application's next
statements get the earlier count in place of the call.
"""

from __future__ import annotations

import re
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.capture.raw_sql import (
    NOT_CODE,
    find_written_tables,
    has_several_statements,
    is_definition,
)

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.capture.database import Database

_SAVE_LASTVAL: Final = """
DO $$ DECLARE saved bigint; BEGIN
    saved := lastval();
    IF to_regclass('pg_temp.tidegate_lastval') IS NULL THEN
        CREATE TEMPORARY SEQUENCE tidegate_lastval MINVALUE -9223372036854775808 CYCLE;
        GRANT ALL ON SEQUENCE pg_temp.tidegate_lastval TO PUBLIC; -- for a later SET ROLE
    END IF;
    PERFORM setval(to_regclass('pg_temp.tidegate_lastval'), saved, false);
EXCEPTION WHEN OTHERS THEN
    NULL; -- usually there is no value yet, and no other error may fail the application's write
END $$"""
_RESTORE_LASTVAL: Final = "SELECT nextval(to_regclass('pg_temp.tidegate_lastval'))"
_COUNT_FUNCTIONS: Final = {"sqlite": "changes", "mysql": "ROW_COUNT"}


@contextmanager
def keep_lastval(database: Database) -> Iterator[None]:
    """On PostgreSQL, restore ``lastval()`` after the block."""
    if database.vendor != "postgresql":
        yield
        return
    database.fetch_unlogged(_SAVE_LASTVAL)
    yield
    database.fetch_unlogged(_RESTORE_LASTVAL)


class RowCount(NamedTuple):
    """What ``changes()`` or ``ROW_COUNT()`` would return without Tidegate's statements."""

    vendor: str
    rows: int

    def substitute(self, sql: str) -> str:
        """Put the count in place of each call in the first statement of `sql`."""
        function = _COUNT_FUNCTIONS[self.vendor]
        if function.lower() not in sql.lower() or is_definition(sql):
            return sql
        call = rf"\b{function}\s*\(\s*\)"
        if only := re.fullmatch(rf"(?i)\s*SELECT\s+({call})[\s;]*", sql):
            return f"SELECT {self.rows} AS `{only[1]}`"  # the column keeps its name
        return re.sub(
            rf"""(?is){NOT_CODE.pattern}|"[^"]*"|`[^`]*`|;.*|({call})""",
            # ORDER BY would take a plain number for a column's position.
            lambda found: f"({self.rows} + 0)" if found[1] else found[0],
            sql,
        )

    def outlasts(self, sql: str) -> bool:
        """Return whether the database would still have this count after a statement."""
        return self.vendor == "sqlite" and not find_written_tables(sql)


def read_row_count(database: Database, sql: str) -> RowCount | None:
    """Return the count of `sql`, which must be the connection's last statement, if it has one."""
    if database.vendor == "postgresql":
        return None
    if database.vendor == "sqlite" and re.search(r"(?i)\bRETURNING\b", sql):
        return None  # the statement sets its count when its last row is read
    if database.vendor == "mysql" and has_several_statements(sql):
        return None  # see `can_insert_events`
    ((rows,),) = database.fetch_unlogged(f"SELECT {_COUNT_FUNCTIONS[database.vendor]}()")
    return RowCount(database.vendor, rows)
