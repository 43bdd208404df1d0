"""Takes the appended columns from a statement's result, and hides them from its cursor's users.

Those users are the ORM, and any hook that another library has installed. They may call anything
that the driver offers, send statements of their own, or put one in front of the write. So the
driver's cursor keeps as much of the state as it can, and answers whatever is not defined here.
"""

from __future__ import annotations

import sqlite3
from collections import deque, namedtuple
from contextlib import ExitStack, closing, contextmanager
from copy import copy
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self

from tidegate._internal.private_names import warn_about_private_name
from tidegate.capture.returning import LABEL, move_to_end

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from tidegate.capture.graph import Row


_COMMAND_OK: Final = 1
"""libpq's status of a result that has no columns."""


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


class _Summary(NamedTuple):
    """What the driver would report, had the statement returned no rows."""

    rowcount: int
    lastrowid: int | None
    driver_rowcount: int
    """What it really reports. A change means that it has reset its result, as when it is closed."""


class HidingCursor:
    """A DBAPI cursor that behaves as if `build_returning` had appended nothing.

    `create_hiding_cursor` selects the subclass for the driver.

    Args:
        cursor: the driver's.
        appended: the result of `build_returning`, as it is in the statement.
        returned: receives the appended values of each row.

    Attributes:
        has_written: whether the statement has run without an error.
        has_returned: whether a result had the appended columns. A hook can prevent that, for
            example with a later statement on a driver that keeps only the last result.
    """

    # `__setattr__` passes any name that the class lacks to the driver's cursor.
    __slots__ = (
        "__dict__",
        "_appended",
        "_cursor",
        "_returned",
        "_summary",
        "has_returned",
        "has_written",
    )

    def __init__(self, cursor: Any, appended: str, returned: list[Row]) -> None:
        self._cursor = cursor
        self._appended = appended
        self._returned = returned
        self._summary: _Summary | None = None  # replaces the driver's until the next statement
        self.has_written = False
        self.has_returned = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._cursor, name)

    def __setattr__(self, name: str, value: Any) -> None:
        if hasattr(type(self), name):
            object.__setattr__(self, name, value)
        else:
            setattr(self._cursor, name, value)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """The driver's class, for `isinstance`."""
        return self._cursor.__class__

    def __enter__(self) -> Self:
        ExitStack().enter_context(self._cursor)  # raises if the driver's is no context manager
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Any:
        if (row := self.fetchone()) is None:
            raise StopIteration
        return row

    @property
    def description(self) -> Any:
        """The columns of the statement's own ``RETURNING``."""
        described = self._cursor.description
        if (width := _count_own_columns(described)) is None:
            return described
        return described[:width] or None  # a statement that returns nothing has no description

    @property
    def rowcount(self) -> Any:
        """The number of written rows."""
        count = self._cursor.rowcount
        summary = self._summary
        if summary is not None and count == summary.driver_rowcount:
            return summary.rowcount
        return count

    @property
    def lastrowid(self) -> Any:
        """The last generated key, if the driver has this attribute."""
        latest = self._cursor.lastrowid
        return latest if self._summary is None else self._summary.lastrowid

    def collect_for(self, appended: str, returned: list[Row]) -> None:
        """Start again with the constructor's last two arguments, for a retry of the statement."""
        self._appended = appended
        self._returned = returned
        self.has_written = False
        self.has_returned = False

    def execute(self, sql: Any, *args: Any, **options: Any) -> Any:
        """Run the write, or a hook's own statement."""
        is_write = self._is_write(sql)
        sent = move_to_end(sql, self._appended) if is_write else sql
        result = self._cursor.execute(sent, *args, **options)
        self.has_written |= is_write
        self._summary = None
        self._take_appended()
        return self._replace_cursor(result)

    def executemany(self, sql: Any, parameters: Iterable[Any], **options: Any) -> Any:
        """Run the write once for each set of parameters, or the driver would discard its rows."""
        lastrowid = getattr(self, "lastrowid", None)  # a batch leaves it as it is
        if not self._is_write(sql):
            result = self._cursor.executemany(sql, parameters, **options)
            if self._summary is not None:
                self._summarize(self._cursor.rowcount, lastrowid)
            return self._replace_cursor(result)
        total = 0
        for values in parameters:
            self.execute(sql, values)
            total += self.rowcount
        self._summarize(total, lastrowid)
        return self if isinstance(self._cursor, sqlite3.Cursor) else None

    def _is_write(self, sql: Any) -> bool:
        return isinstance(sql, str) and self._appended in sql

    def _replace_cursor(self, result: Any) -> Any:
        """Some drivers return their cursor from a call, so that another call can follow."""
        return self if hasattr(result, "fetchone") else result

    def _summarize(self, rowcount: int, lastrowid: int | None = None) -> None:
        self._summary = _Summary(rowcount, lastrowid, self._cursor.rowcount)

    def _take_appended(self) -> None:
        """Record the appended values of a statement that has just run, if it has any."""
        raise NotImplementedError

    def _record(self, rows: Iterable[Sequence[Any]], width: int) -> None:
        self.has_returned = True
        self._returned += [tuple(row)[width:] for row in rows]


class _AdapterCursor(HidingCursor):
    """For SQLAlchemy's adapters of async drivers. It refills their buffer with shortened rows."""

    def _take_appended(self) -> None:
        cursor = self._cursor
        if (width := _count_own_columns(cursor.description)) is None:
            return
        rows = cursor.fetchall()
        self._record(rows, width)
        if width:
            cursor._rows.extend(_shorten(row, width) for row in rows)  # noqa: SLF001


class _BufferingCursor(HidingCursor):
    """For a driver that cannot return a row twice."""

    __slots__ = ("_rows",)

    def __init__(self, cursor: Any, appended: str, returned: list[Row]) -> None:
        super().__init__(cursor, appended, returned)
        self._rows: deque[Row] = deque()  # the caller's own columns, not yet fetched

    def execute(self, sql: Any, *args: Any, **options: Any) -> Any:
        self._rows.clear()
        return super().execute(sql, *args, **options)

    def executemany(self, sql: Any, parameters: Iterable[Any], **options: Any) -> Any:
        self._rows.clear()
        return super().executemany(sql, parameters, **options)

    # The driver has no rows left while there are some here. Calling it still raises its errors.

    def fetchone(self) -> Any:
        row = self._cursor.fetchone()
        return self._pop_row() if self._rows else row

    def fetchmany(self, *args: Any, **options: Any) -> Any:
        rows = self._cursor.fetchmany(*args, **options)
        if not self._rows:
            return rows
        size = args[0] if args else options.get("size")
        if size is None:
            size = self._cursor.arraysize
        return [self._pop_row() for _ in range(min(size, len(self._rows)))]

    def fetchall(self) -> Any:
        rows = self._cursor.fetchall()
        return [self._pop_row() for _ in range(len(self._rows))] if self._rows else rows

    def _pop_row(self) -> Any:
        return self._rows.popleft()

    def _fetch_tuples(self) -> Sequence[Any]:
        return self._cursor.fetchall()  # type: ignore[no-any-return]

    def _take_appended(self) -> None:
        if (width := _count_own_columns(self._cursor.description)) is None:
            return
        rows = self._fetch_tuples()
        self._record(rows, width)
        if width:
            self._rows.extend(row[:width] for row in rows)


class _SqliteCursor(_BufferingCursor):
    """For ``sqlite3``."""

    @property
    def rowcount(self) -> Any:
        # The driver counts a statement's rows when the last of them has been fetched.
        return min(self._cursor.rowcount, 0) if self._rows else super().rowcount

    def _pop_row(self) -> Any:
        row = self._rows.popleft()
        factory = self._cursor.row_factory
        if factory is None:
            return row
        if isinstance(factory, type) and issubclass(factory, sqlite3.Row):
            # This class takes its names only from a real cursor.
            return factory(_describe_columns(tuple(name for name, *_ in self.description)), row)
        return factory(self, row)

    def _fetch_tuples(self) -> Sequence[Any]:
        factory = self._cursor.row_factory
        self._cursor.row_factory = None
        try:
            with accept_any_text(self._cursor.connection):
                return super()._fetch_tuples()
        finally:
            self._cursor.row_factory = factory


class _ScrollingCursor(HidingCursor):
    """For psycopg2 and MySQL's drivers. It rewinds their result, and shortens each fetched row."""

    def fetchone(self) -> Any:
        width = self._check_width()
        row = self._cursor.fetchone()
        return row if width is None or row is None else _shorten(row, width)

    def fetchmany(self, *args: Any, **options: Any) -> Any:
        return self._fetch_rows(lambda: self._cursor.fetchmany(*args, **options))

    def fetchall(self) -> Any:
        return self._fetch_rows(self._cursor.fetchall)

    def _fetch_rows(self, fetch: Callable[[], Any]) -> Any:
        width = self._check_width()
        rows = fetch()
        return rows if width is None else type(rows)(_shorten(row, width) for row in rows)

    def _check_width(self) -> int | None:
        """Return `_count_own_columns`, or raise psycopg2's error if there is nothing to fetch."""
        width = _count_own_columns(self._cursor.description)
        if width == 0 and getattr(self._cursor, "closed", None) is False:
            self._summarize(-1, self._cursor.lastrowid)  # the driver forgets its count
            raise self._cursor.connection.ProgrammingError("no results to fetch")
        return width

    def _take_appended(self) -> None:
        if (width := _count_own_columns(self._cursor.description)) is None:
            return
        rows = self._cursor.fetchall()
        self._record(rows, width)
        if rows:
            self._cursor.scroll(0, "absolute")


class _PsycopgCursor(HidingCursor):
    """For psycopg 3, which keeps a result for each statement of a string.

    The driver calls its row factory whenever it selects a result. Ours then puts a `_ResultView`
    in that result's place, from which the driver derives its description, rows and errors.
    """

    __slots__ = ("_row_factory",)

    def __init__(self, cursor: Any, appended: str, returned: list[Row]) -> None:
        super().__init__(cursor, appended, returned)
        self.row_factory = cursor.row_factory

    def __next__(self) -> Any:
        return next(iter(self._cursor))  # a row factory may turn a row into None

    @property
    def row_factory(self) -> Any:
        """The application's factory."""
        return self._row_factory

    @row_factory.setter
    def row_factory(self, factory: Any) -> None:
        self._row_factory = factory
        self._cursor.row_factory = _hide_from_factory(factory)

    def executemany(self, sql: Any, parameters: Iterable[Any], **options: Any) -> None:
        """Run the write in one pipeline, and keep its results only for ourselves."""
        self._summary = None
        if not self._is_write(sql):
            self._cursor.executemany(sql, parameters, **options)
            return
        self._cursor.executemany(move_to_end(sql, self._appended), parameters, returning=True)
        self.has_written = True
        total = self._read_results()
        if options.get("returning"):
            self._rewind()
        else:
            self._cursor.pgresult = None
            self._summarize(total)

    def set_result(self, index: int) -> Self:
        if self._summary is not None:
            raise IndexError(f"index {index} out of range: 0 result(s) available")
        self._cursor.set_result(index)
        return self

    def results(self) -> Iterator[Self]:
        return (self for _ in self._cursor.results())

    def _take_appended(self) -> None:
        if self._cursor.pgresult is None:  # the application has opened a pipeline
            self._wait_for_pipeline()
        self._read_results()
        self._rewind()

    def _wait_for_pipeline(self) -> None:
        """Receive the statement's result. Unlike a fetch, scrolling by zero consumes no row."""
        try:
            self._cursor.scroll(0)
        except IndexError:
            pass  # the result has no rows
        except self._cursor.connection.ProgrammingError as error:
            is_from_server = error.sqlstate is not None
            if is_from_server:  # the driver's own error says that the result has no columns
                raise

    def _read_results(self) -> int:
        """Record the rows of all results, and return the sum of their row counts."""
        cursor = self._cursor
        total = 0
        hiding_factory = cursor.row_factory
        cursor.row_factory = lambda _: tuple
        try:
            has_result = cursor.pgresult is not None
            while has_result:
                if (width := _count_result_columns(cursor.pgresult)) is not None:
                    if isinstance(cursor.pgresult, _ResultView):
                        cursor.pgresult = cursor.pgresult.whole
                    self._record(cursor.fetchall(), width)
                total += max(cursor.rowcount, 0)
                has_result = bool(cursor.nextset())
        finally:
            cursor.row_factory = hiding_factory
        return total

    def _rewind(self) -> None:
        if self._cursor.pgresult is not None:
            self._cursor.set_result(0)


class _Driver(NamedTuple):
    """A family of drivers. They are recognized by behaviour, because tracers wrap their classes."""

    recognizes: Callable[[Any], bool]
    cursor_class: type[HidingCursor]


def _is_known_adapter(cursor: Any) -> bool:
    """Return whether the cursor has the private names that `_AdapterCursor` uses."""
    return cursor.__class__.__name__.startswith("AsyncAdapt_") and hasattr(cursor, "_rows")


# The first match counts.
_SYNC_DRIVERS: Final = (
    _Driver(lambda cursor: isinstance(cursor, sqlite3.Cursor), _SqliteCursor),
    _Driver(lambda cursor: hasattr(cursor, "pgresult"), _PsycopgCursor),
    _Driver(lambda cursor: hasattr(cursor, "scroll"), _ScrollingCursor),
)
# Separate, because an adapter may pass on the attributes of its async cursor, such as `scroll`.
_ASYNC_DRIVERS: Final = (_Driver(_is_known_adapter, _AdapterCursor),)


def create_hiding_cursor(
    cursor: Any, appended: str, returned: list[Row], *, is_async: bool
) -> HidingCursor:
    """Wrap a driver's cursor. ``is_async`` says that it is SQLAlchemy's adapter of an async one."""
    for driver in _ASYNC_DRIVERS if is_async else _SYNC_DRIVERS:
        if driver.recognizes(cursor):
            return driver.cursor_class(cursor, appended, returned)
    return _BufferingCursor(cursor, appended, returned)  # which needs only the DBAPI


class _ResultView:
    """The first columns of a libpq result."""

    def __init__(self, whole: Any, width: int) -> None:
        self.whole = whole
        self.nfields = width
        if width == 0:
            self.status = _COMMAND_OK
            self.ntuples = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self.whole, name)


class _Record(tuple[Any, ...]):  # noqa: SLOT001 - a tuple cannot have named slots
    """Stands for a record of asyncpg, which only that driver can create."""

    _by_name: dict[str, Any]

    def __new__(cls, names: Sequence[str], values: Sequence[Any]) -> Self:
        record = super().__new__(cls, values)
        record._by_name = dict(zip(names, values, strict=True))
        return record

    def __getattr__(self, name: str) -> Any:
        if name not in ("get", "items", "keys", "values"):
            raise AttributeError(name)
        return getattr(self._by_name, name)

    def __getitem__(self, key: Any) -> Any:
        return self._by_name[key] if isinstance(key, str) else super().__getitem__(key)


def _hide_from_factory(factory: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Return a row factory for psycopg 3 that lets ``factory`` see only the statement's columns."""

    def select_result(cursor: Any) -> Any:
        if (width := _count_result_columns(cursor.pgresult)) is None:
            return factory(cursor)
        if not isinstance(cursor.pgresult, _ResultView):
            cursor.pgresult = _ResultView(cursor.pgresult, width)
        make_row = factory(cursor)
        return lambda values: make_row(values[:width])

    return select_result


def _count_own_columns(description: Sequence[Any] | None) -> int | None:
    """Return how many columns precede the appended ones, or ``None`` if none was appended."""
    for index, column in enumerate(description or ()):
        if column[0].startswith(LABEL):
            return index
    return None


def _count_result_columns(result: Any) -> int | None:
    """Like `_count_own_columns`, for a libpq result."""
    if isinstance(result, _ResultView):
        return result.nfields
    if result is None:
        return None
    for index in range(result.nfields):
        if result.fname(index).startswith(LABEL.encode()):
            return index
    return None


def _shorten(row: Any, width: int) -> Any:
    """Return a row's first values, as a row of the same kind."""
    if hasattr(row, "_fields"):
        return _build_named_tuple(type(row).__name__, row._fields[:width])(*row[:width])
    if isinstance(row, list) and hasattr(row, "_index"):  # psycopg2's DictRow
        short: Any = copy(row)
        del short[width:]
        short._index = {name: index for name, index in row._index.items() if index < width}  # noqa: SLF001
        return short
    if hasattr(row, "keys"):
        if type(row).__module__ == "psycopg2.extras":
            effect = "a watched write returns read-only tuples with the same keys"
            warn_about_private_name("psycopg2", "DictRow._index", effect)
        return _Record(list(row.keys())[:width], row[:width])
    return row[:width]


@lru_cache(maxsize=256)
def _build_named_tuple(name: str, fields: tuple[str, ...]) -> Any:
    return namedtuple(name, fields)


@lru_cache(maxsize=256)
def _describe_columns(names: tuple[str, ...]) -> sqlite3.Cursor:
    """Return a cursor whose description has these names."""
    quoted = (name.replace('"', '""') for name in names)
    columns = ", ".join(f'0 AS "{name}"' for name in quoted)
    with closing(sqlite3.connect(":memory:")) as connection:
        return connection.execute(f"SELECT {columns} WHERE 0")
