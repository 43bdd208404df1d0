"""Advances PostgreSQL's id sequences past the stored rows. Logical replication leaves them at 1.

Only the outbox and its history have a sequence. Jobs and the broker's events are numbered from
stored rows, which every copy includes.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from tidegate.backends.postgres.schema import quote_name

if TYPE_CHECKING:
    from tidegate.events.sql.tables import Tables


_LOG: Final = logging.getLogger("tidegate.events")

_MARGIN: Final = 1_000_000
"""Writers can take ids between a statement's `nextval` and its `setval`, and a lock would block the
application. So a sequence advances by at least this much, which keeps it ahead of those ids."""

_FIND_SEQUENCE: Final = sa.text("""
SELECT name, quote_literal(name) AS literal,
    has_sequence_privilege(name, 'SELECT') AS may_read,
    has_sequence_privilege(name, 'UPDATE') AS may_set
FROM pg_get_serial_sequence(:table, 'id') name
WHERE has_sequence_privilege(name, 'SELECT, USAGE, UPDATE')
    AND has_table_privilege(:table, 'SELECT')""")


def advance_sequences(connection: sa.Connection, tables: Tables) -> None:
    """Advance each sequence that is behind its table, or log the statement if the role may not."""
    for table in tables.outbox, tables.history:
        _advance(connection, table)


def _advance(connection: sa.Connection, table: sa.Table) -> None:
    name = f"{quote_name(table.schema)}.{table.name}" if table.schema else table.name
    sequence = connection.execute(_FIND_SEQUENCE, {"table": name}).first()
    if sequence is None:
        return  # this role cannot tell whether it is behind
    # The table is read first, or a concurrent insert would make a healthy sequence look behind.
    newest = connection.scalar(sa.select(sa.func.max(table.c.id)))
    if newest is None:
        return
    # `pg_sequence_last_value` would not do: it is null after any RESTART, even one far ahead.
    take_id = f"nextval({sequence.literal})"
    next_id = f"last_value + is_called::int FROM {sequence.name}" if sequence.may_read else take_id
    if connection.exec_driver_sql(f"SELECT {next_id}").scalar_one() > newest:
        return
    repair = f"SELECT setval({sequence.literal}, greatest({newest}, {take_id} + {_MARGIN}))"
    if sequence.may_set:
        connection.exec_driver_sql(repair)
        _LOG.warning("The id sequence of %s was behind its rows, and has been advanced.", name)
    else:
        _LOG.warning(
            "The id sequence of %s is behind its rows, and this role may not advance it. "
            "As the table's owner, run: %s;",
            name,
            repair,
        )
