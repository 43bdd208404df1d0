"""Notices the raw SQL that Django's cursors pass to the driver without any execute wrapper."""

from __future__ import annotations

from contextlib import contextmanager, suppress
from functools import cache
from typing import TYPE_CHECKING, Any

from tidegate.capture.django.database import get_catalog
from tidegate.capture.django.raw_sql import notice_raw_sql

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def extend_cursors(connection: Any) -> None:
    """Make a connection's cursors report ``COPY``, scripts and streamed statements."""
    for name in "make_cursor", "make_debug_cursor":
        setattr(connection, name, _extend_result(getattr(connection, name)))


def _extend_result(make_cursor: Callable[[Any], Any]) -> Callable[[Any], Any]:
    def make_extended(driver_cursor: Any) -> Any:
        cursor = make_cursor(driver_cursor)
        # A subclass, because debug-toolbar builds its own cursor from this one's class.
        with suppress(TypeError):  # another library's proxy, whose class cannot be replaced
            cursor.__class__ = _extend_class(cursor.__class__)
        return cursor

    return make_extended


@cache
def _extend_class(base: type) -> type:
    if issubclass(base, _NoticingCursor):
        return base
    return type(base.__name__, (_NoticingCursor, base), {"__module__": base.__module__})


class _NoticingCursor:
    """A method that only some drivers have is a property, so that it is absent on the others."""

    cursor: Any
    db: Any

    def callproc(self, *args: Any, **options: Any) -> Any:
        get_catalog(self.db).notice_query()
        return super().callproc(*args, **options)  # type: ignore[misc]

    @property
    def copy(self) -> Callable[..., Any]:  # psycopg 3
        method = self._find_method("copy")

        @contextmanager
        def copy(statement: Any, *args: Any, **options: Any) -> Iterator[Any]:
            with method(statement, *args, **options) as stream:
                yield stream
            notice_raw_sql(self.db, statement)

        return copy

    @property
    def stream(self) -> Callable[..., Any]:  # psycopg 3
        method = self._find_method("stream")

        def stream(query: Any, *args: Any, **options: Any) -> Iterator[Any]:
            # First, because the caller may not read to the end.
            notice_raw_sql(self.db, query, has_run=False)
            yield from method(query, *args, **options)

        return stream

    @property
    def copy_from(self) -> Callable[..., Any]:  # psycopg2
        method = self._find_method("copy_from")

        def copy_from(file: Any, table: str, *args: Any, **options: Any) -> Any:
            result = method(file, table, *args, **options)
            notice_raw_sql(self.db, f'COPY "{table}" FROM STDIN')
            return result

        return copy_from

    @property
    def copy_expert(self) -> Callable[..., Any]:  # psycopg2
        return self._notice_afterwards(self._find_method("copy_expert"))

    @property
    def executescript(self) -> Callable[..., Any]:  # sqlite3
        return self._notice_afterwards(self._find_method("executescript"))

    def _notice_afterwards(self, method: Callable[..., Any]) -> Callable[..., Any]:
        def execute(sql: Any, *args: Any, **options: Any) -> Any:
            result = method(sql, *args, **options)
            notice_raw_sql(self.db, sql)
            return result

        return execute

    def _find_method(self, name: str) -> Any:
        """Return the method of Django's cursor class, or else that of the driver."""
        return getattr(super(), name, None) or getattr(self.cursor, name)
