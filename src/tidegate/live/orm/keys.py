"""Conditions that select rows by key, and the locks that keep their values stable."""

from __future__ import annotations

from contextlib import closing, suppress
from typing import TYPE_CHECKING, Any, Final, Literal
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy.sql import visitors

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

Key = tuple[Any, ...]
Columns = tuple[sa.Column[Any], ...]
Row = dict[sa.Column[Any], Any]
Lock = Literal["update", "delete"]
"""A row lock, named after the statement that would take it."""

_CHUNK_PARAMETERS: Final = 10_000
"""SQLite and asyncpg allow about 32,000 parameters."""

_CHUNK_TUPLES: Final = 1000
"""PostgreSQL's parser recurses for each tuple of a list."""


def match_keys(
    columns: Sequence[Any], keys: Iterable[Key], *, inline: bool = False
) -> sa.ColumnElement[bool]:
    """Return ``columns IN keys``, with parameters or with the values in the SQL."""
    is_single = len(columns) == 1
    left: sa.ColumnElement[Any] = columns[0] if is_single else sa.tuple_(*columns)
    if any(is_text := [isinstance(column.type, sa.String) for column in columns]):
        # With psycopg2, an INSERT converts these values to text, but a comparison does not.
        keys = [
            tuple(
                str(v) if t and type(v) in (int, UUID) else v
                for t, v in zip(is_text, key, strict=True)
            )
            for key in keys
        ]
    values = [key[0] if is_single else key for key in keys]
    # The columns' types, as in an INSERT. A comparison would infer them from the values.
    return left.in_(sa.bindparam(None, values, left.type, expanding=True, literal_execute=inline))


def match_in_chunks(
    columns: Sequence[Any], keys: Iterable[Key]
) -> Iterator[sa.ColumnElement[bool]]:
    """Like `match_keys`, with as many conditions as the databases' limits require."""
    distinct = list(dict.fromkeys(keys))
    size = _CHUNK_PARAMETERS if len(columns) == 1 else _CHUNK_TUPLES
    for start in range(0, len(distinct), size):
        yield match_keys(columns, distinct[start : start + size])


def match_at_once(columns: Sequence[Any], keys: Sequence[Key]) -> sa.ColumnElement[bool] | None:
    """Like `match_keys`, for any number of keys. Returns ``None`` if their type rules that out."""
    if len(keys) * len(columns) <= _CHUNK_PARAMETERS:
        return match_keys(columns, keys)
    if not all(find_python_type(column) in (int, str, UUID) for column in columns):
        return None
    return match_keys(columns, keys, inline=True)


def pick(row: Row, columns: Columns) -> Key:
    """Return the values that a row has in these columns."""
    return tuple([row[column] for column in columns])


def normalize(types: Sequence[type | None], key: Key) -> Key:
    """Convert values such as ``"7"`` for an integer column to what the database will return."""
    values = list(key)
    for index, kind in enumerate(types):
        if kind in (int, UUID) and isinstance(values[index], str):
            with suppress(ValueError):
                values[index] = kind(values[index])
    return tuple(values)


def find_python_type(column: Any) -> type | None:
    """Return the type of a column's values, if it declares one."""
    try:
        kind: type = column.type.python_type
    except NotImplementedError:
        return None
    return kind


def list_columns(*expressions: Any) -> set[sa.Column[Any]]:
    """Return the table columns that SQL expressions mention."""
    return {
        element.table.c[element.key]  # without the ORM's annotations
        for expression in expressions
        for element in visitors.iterate(expression)
        if isinstance(element, sa.Column) and isinstance(element.table, sa.Table)
    }


def substitute(expression: Any, row: Row) -> Any:
    """Return an expression in which a row's values or expressions replace its columns."""

    def replace(element: Any, **_: object) -> Any:
        if isinstance(element, sa.Column) and element in row:
            return sa.cast(sa.type_coerce(row[element], element.type), element.type)
        return None

    return visitors.replacement_traverse(expression, {}, replace)


def add_lock(query: sa.Select[Any], tables: Any, lock: Lock | None) -> sa.Select[Any]:
    """Lock the selected rows of one or more tables, no more strongly than the statement will."""
    if lock is None:
        return query
    return query.with_for_update(of=tables, key_share=lock == "update")


def take_write_lock(connection: sa.Connection, table: sa.Table) -> None:
    """On SQLite, become the only writer. A read that came first could not wait for its turn."""
    if connection.dialect.name != "sqlite":
        return
    if not connection.in_transaction():
        connection.begin()
    preparer, schema = connection.dialect.identifier_preparer, connection.schema_for_object(table)
    prefix = f"{preparer.quote_schema(schema)}." if schema else ""
    # Like the driver's own BEGIN, this is not one of the statements that SQLAlchemy reports.
    sql = f"DELETE FROM {prefix}{preparer.quote(table.name)} WHERE 0"  # noqa: S608
    base = connection.dialect.loaded_dbapi.Error
    try:
        with closing(connection.connection.cursor()) as cursor:
            cursor.execute(sql)
    except base as error:
        raise sa.exc.DBAPIError.instance(sql, None, error, base) from error
