"""Appends columns to a statement's ``RETURNING``, and hides them from whoever reads its cursor."""

from __future__ import annotations

import re
import sqlite3
from contextlib import contextmanager
from itertools import islice
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tidegate.capture.graph import Row


_LABEL: Final = "tidegate__"

_ENDING: Final = re.compile(r"(?i)\s(RETURNING|LIMIT)\s|(?:;\s*|--.*)\Z")
_MAX_ENDING: Final = 2000
"""Characters. A bulk insert may have millions."""

_MAY_FOLLOW: Final = re.compile(r"(?i)\s*(?:\Z|[;)]|--|/\*|ORDER\s|LIMIT\s)")
"""What is valid after ``RETURNING``."""


def can_append(sql: str, *, has_returning: bool) -> bool:
    """Return whether `build_returning` may follow SQL that text or a custom compiler has ended."""
    for found in _ENDING.finditer(sql, len(sql) - _MAX_ENDING):
        keyword, rest = (found[1] or "").upper(), sql[found.end() :]
        is_nested = rest.count(")") > rest.count("(")
        is_known = keyword == "RETURNING" and has_returning
        limits_source = keyword == "LIMIT" and "INSERT " in sql  # INSERT ... SELECT
        if not (is_nested or is_known or limits_source):
            return False
    return True


def build_returning(expressions: Sequence[str], *, has_returning: bool) -> str:
    """Return the SQL to append to a statement."""
    labelled = ", ".join(f"{one} AS {_LABEL}{n}" for n, one in enumerate(expressions))
    return f"{',' if has_returning else ' RETURNING'} {labelled}"


@contextmanager
def accept_any_text(connection: Any) -> Iterator[None]:
    """Let ``sqlite3`` read text that is not UTF-8, which SQLite stores without complaint."""
    if not isinstance(connection, sqlite3.Connection) or connection.text_factory is not str:
        yield
        return
    connection.text_factory = lambda data: data.decode(errors="surrogateescape")
    try:
        yield
    finally:
        connection.text_factory = str


class HidingCursor:
    """A DBAPI cursor that behaves as if `build_returning` had appended nothing.

    Args:
        cursor: the driver's.
        appended: the result of `build_returning`, as it is in the statement.
        returned: receives the appended values of each row.
    """

    def __init__(self, cursor: Any, appended: str, returned: list[Row]) -> None:
        self._cursor, self._appended, self._returned = cursor, appended, returned
        self._rows: Iterator[Row] = iter(())  # the caller's own columns, not yet fetched
        self.description: Any = None
        self.rowcount = -1

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __iter__(self) -> Iterator[Row]:
        return self._rows

    def execute(self, sql: Any, *args: Any, **options: Any) -> HidingCursor:
        """Run a statement, and fetch all its rows."""
        with accept_any_text(getattr(self._cursor, "connection", None)):
            self._cursor.execute(self._reorder(sql), *args, **options)
            self.rowcount = self._fetch()
        return self

    def executemany(self, sql: str, parameters: Sequence[Any]) -> None:
        """Run a statement for each set of parameters. Only psycopg 3 can keep the rows itself."""
        if hasattr(self._cursor, "pgresult"):
            self._cursor.executemany(self._reorder(sql), parameters, returning=True)
            total = self._fetch()
            while self._cursor.nextset():
                total += self._fetch()
        else:
            total = sum(self.execute(sql, one).rowcount for one in parameters)
        self.rowcount, self.lastrowid = total, None

    def fetchone(self) -> Row | None:
        """Return the next row."""
        return next(self._rows, None)

    def fetchmany(self, size: int = 1) -> list[Row]:
        """Return the next rows."""
        return list(islice(self._rows, size))

    def fetchall(self) -> list[Row]:
        """Return the remaining rows."""
        return list(self._rows)

    def _reorder(self, sql: Any) -> Any:
        """Move our clause behind one that an application's hook has added, or else remove it."""
        if not isinstance(sql, str):  # a hook's own statement
            return sql
        original, _, added = sql.partition(self._appended)
        if _MAY_FOLLOW.match(added):
            return sql
        fits = can_append(original + added, has_returning=self._appended.startswith(","))
        return original + added + (self._appended if fits else "")

    def _fetch(self) -> int:
        """Split the result's rows, and return the row count."""
        described = self._cursor.description or ()
        own = sum(not column[0].startswith(_LABEL) for column in described)
        self.description = described[:own] or None
        if not described:
            self._rows = iter(())
            return int(self._cursor.rowcount)
        rows = list(map(tuple, self._cursor.fetchall()))
        if own < len(described):
            self._returned += [row[own:] for row in rows] if own else rows
        self._rows = iter([row[:own] for row in rows] if own else ())
        return len(rows)  # with rows, SQLAlchemy 2.0's aiosqlite adapter reports -1
