"""Sets of primary keys, and the locking read that finds those of a statement."""

from __future__ import annotations

import zlib
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


MAX_IN_MEMORY: Final = 1000
"""Above this many rows, PostgreSQL keeps a statement's keys and streams its old values."""

MYSQL_BATCH: Final = 50_000
"""The keys in one statement, which must fit into ``max_allowed_packet``."""


class SQL(NamedTuple):
    """A piece of SQL with Django's placeholders."""

    text: str
    params: Sequence[Any] = ()


NOTHING: Final = SQL("1 = 0")


class Keys:
    """Values of some fields of one table, as `select_raw` reads them or as Django sends them."""

    def __init__(self, connection: Any, fields: Sequence[Any], rows: Sequence[Any] = ()) -> None:
        self.connection, self.fields, self.rows = connection, fields, rows

    def __len__(self) -> int:
        return len(self.rows)

    def match(self, alias: str) -> SQL:
        """Return the condition for these rows. No number of them exceeds a parameter limit."""
        rows, vendor, columns = self.rows, self.connection.vendor, self._qualify(alias)
        if not rows:
            return NOTHING
        single = len(self.fields) == 1
        if vendor == "sqlite":
            listed = ", ".join(f"({', '.join(map(_write_literal, row))})" for row in rows)
            return SQL(f"{columns} IN ({'' if single else 'VALUES '}{listed})")
        if vendor == "postgresql" and len(rows) > 1:
            arrays = list(zip(*rows, strict=True))
            if all(isinstance(one, str | int | UUID) for array in arrays for one in array):
                literals = [_write_array(array) for array in arrays]
                if single:
                    return SQL(f"{columns} = ANY(%s)", literals)
                casts = ", ".join(
                    f"%s::{one.cast_db_type(self.connection)}[]" for one in self.fields
                )
                return SQL(f"{columns} IN (SELECT * FROM unnest({casts}))", literals)
        listed = ", ".join([f"({', '.join(['%s'] * len(self.fields))})"] * len(rows))
        return SQL(f"{columns} IN ({listed})", [value for row in rows for value in row])

    def _qualify(self, alias: str) -> str:
        quote = self.connection.ops.quote_name
        return f"({', '.join(f'{alias}.{quote(one.column)}' for one in self.fields)})"


class StoredKeys(Keys):
    """Keys that stay in PostgreSQL, as one array per column in a setting of the transaction."""

    def __init__(self, connection: Any, model: Any, lock: SQL) -> None:
        super().__init__(connection, model._meta.pk_fields)
        prefix = f"tidegate.keys_{zlib.crc32(model._meta.db_table.encode())}"
        columns = [connection.ops.quote_name(one.column) for one in self.fields]
        stores = ", ".join(
            f"length(set_config('{prefix}_{n}', coalesce(array_agg({column})::text, '{{}}'), "
            f"true)), format_type(pg_typeof(array_agg({column})), -1)"
            for n, column in enumerate(columns)
        )
        select = (
            f"SELECT count(*), {stores} FROM (SELECT {', '.join(columns)} {lock.text}) AS locked"
        )
        self._count, *results = fetch(connection, SQL(select, lock.params))[0]
        self._arrays = [
            f"current_setting('{prefix}_{n}')::{kind}" for n, kind in enumerate(results[1::2])
        ]

    def __len__(self) -> int:
        return int(self._count)

    def match(self, alias: str) -> SQL:
        """Return the condition for these rows, for a query that has no other."""
        if len(self._arrays) > 1:
            return self.narrow(alias, complete=False)
        kind = self._arrays[0].rpartition("::")[2]
        return SQL(f"{self._qualify(alias)} = ANY((SELECT {self._arrays[0]})::{kind})")

    def narrow(self, alias: str, *, complete: bool) -> SQL:
        """Return a condition to add to others, which are ``complete`` if they find these rows.

        It then leaves their plan alone, and PostgreSQL always builds a hash table for it. An array
        or a join could take quadratic time.
        """
        if not complete:
            arrays = ", ".join(f"unnest({array})" for array in self._arrays)
            return SQL(f"{self._qualify(alias)} IN (SELECT {arrays})")
        arrays = ", ".join(f"unnest((SELECT {array}))" for array in self._arrays)
        return SQL(f"({self._qualify(alias)} IN (SELECT {arrays})) IS TRUE")


def lock_rows(
    connection: Any,
    model: Any,
    where: SQL,
    *,
    deleting: bool = False,
    values: Sequence[SQL] = (),
    store: bool = False,
    order: Sequence[Any] = (),
) -> tuple[Keys, list[Any] | None]:
    """Lock the rows that a statement is about to write, as strongly as it will.

    Args:
        connection: Django's, in a transaction.
        model: the written table's.
        where: the statement's condition.
        deleting: whether it is a ``DELETE``.
        values: expressions to read as well.
        store: whether a large result may stay in the server.
        order: the fields by which to sort the rows before they are locked.

    Returns:
        The keys, and each row's ``values`` unless the keys are stored.
    """
    table, fields = connection.ops.quote_name(model._meta.db_table), model._meta.pk_fields
    clause = " FOR UPDATE"
    if connection.vendor == "sqlite":
        clause = ""
        _lock_sqlite(connection, model)
    elif connection.vendor == "postgresql" and not deleting:
        clause = " FOR NO KEY UPDATE"
    if order:
        names = ", ".join(f"{table}.{connection.ops.quote_name(one.column)}" for one in order)
        clause = f" ORDER BY {names}{clause}"
    lock = SQL(f"FROM {table} WHERE {where.text}{clause}", where.params)
    columns = [list_keys(connection, model), *(select_raw(connection, one.text) for one in values)]
    store = store and connection.vendor == "postgresql"
    select = f"SELECT {', '.join(columns)} {lock.text}{f' LIMIT {MAX_IN_MEMORY + 1}' * store}"
    rows = fetch(
        connection, SQL(select, [*(p for one in values for p in one.params), *lock.params])
    )
    if store and len(rows) > MAX_IN_MEMORY:
        return StoredKeys(connection, model, lock), None
    width = len(fields)
    return Keys(connection, fields, [row[:width] for row in rows]), [row[width:] for row in rows]


def find_keys(connection: Any, model: Any, where: SQL, suffix: str = "") -> Keys:
    """Read the keys of the matching rows without a lock."""
    table = connection.ops.quote_name(model._meta.db_table)
    select = f"SELECT {list_keys(connection, model)} FROM {table} WHERE {where.text}{suffix}"
    return Keys(connection, model._meta.pk_fields, fetch(connection, SQL(select, where.params)))


def list_keys(connection: Any, model: Any, alias: str | None = None) -> str:
    """Return the select list for a model's primary key."""
    quote, meta = connection.ops.quote_name, model._meta
    columns = (f"{alias or quote(meta.db_table)}.{quote(one.column)}" for one in meta.pk_fields)
    return ", ".join(select_raw(connection, column) for column in columns)


def select_raw(connection: Any, expression: str) -> str:
    """Select a value in a form that the driver always decodes, and that it can send back."""
    if connection.vendor == "postgresql":
        return f"({expression})::text"
    # SQLite's driver converts only plain columns.
    return f"+({expression})" if connection.vendor == "sqlite" else expression


def combine(operator: str, *conditions: SQL) -> SQL:
    """Join conditions with ``AND`` or ``OR``."""
    text = f" {operator} ".join(f"({one.text})" for one in conditions)
    return SQL(text or NOTHING.text, [param for one in conditions for param in one.params])


def reads_snapshots(connection: Any) -> bool:
    """Return whether a plain read may show older rows than a write would change."""
    level = connection.isolation_level if connection.vendor == "mysql" else "read committed"
    return level not in {"read committed", "read uncommitted"}


def fetch(connection: Any, select: SQL) -> list[Any]:
    """Return a query's rows."""
    with run(connection, select) as cursor:
        return list(cursor.fetchall())


@contextmanager
def run(connection: Any, statement: SQL) -> Iterator[Any]:
    """Execute a statement, and yield its cursor. SQLite may store text that is not UTF-8."""
    with connection.cursor() as cursor:
        if connection.vendor != "sqlite":
            cursor.execute(statement.text, list(statement.params))
            yield cursor
            return
        driver = connection.connection
        factory, driver.text_factory = driver.text_factory, _decode_any_text
        try:
            cursor.execute(statement.text, list(statement.params))
            yield cursor
        finally:
            driver.text_factory = factory


def _lock_sqlite(connection: Any, model: Any) -> None:
    """Take the write lock, which a transaction that has already read could not wait for."""
    if (
        connection.transaction_mode not in {"IMMEDIATE", "EXCLUSIVE"}
        or not connection.commit_on_exit
    ):
        quote, meta = connection.ops.quote_name, model._meta
        key = quote(meta.pk_fields[0].column)
        fetch(connection, SQL(f"UPDATE {quote(meta.db_table)} SET {key} = {key} WHERE 1 = 0"))


def _decode_any_text(data: bytes) -> str:
    return data.decode(errors="surrogateescape")


def _write_literal(value: Any) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, int | float):
        number = repr(int(value) if isinstance(value, int) else float(value))
        return number.replace("inf", "9e999").replace("nan", "NULL")
    if isinstance(value, bytes | bytearray | memoryview):
        return f"X'{value.hex()}'"
    text = format(value) if not isinstance(value, str) else str.__str__(value)
    if text.isprintable() and "%" not in text:
        return "'" + text.replace("'", "''") + "'"
    return f"CAST(X'{text.encode(errors='surrogateescape').hex()}' AS TEXT)"


def _write_array(values: Sequence[Any]) -> str:
    texts = (str(int(one) if isinstance(one, int) else one) for one in values)
    return '{"' + '","'.join(one.replace("\\", "\\\\").replace('"', '\\"') for one in texts) + '"}'
