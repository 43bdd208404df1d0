"""Puts Tidegate's tables and SQL functions into an application's own schema management.

The PostgreSQL broker's tables and all functions are SQL scripts, which metadata cannot describe.
Generated migrations call `upgrade`, `downgrade`, `install` and `uninstall`, so their names,
arguments and results must not change.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from tidegate.errors import SchemaMismatch
from tidegate.events.sql.migrations import (
    build_drop_statements,
    build_postgres_drop,
    build_postgres_scripts,
    create_missing_tables,
)
from tidegate.events.sql.tables import Tables
from tidegate.live.alembic_plugin import MIGRATION_VERSION, OUTBOX_TABLE, register

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.live.outbox import Outbox


_LOCK: Final = sa.text("SELECT pg_advisory_xact_lock(hashtext('tidegate_schema'))")

_without_metadata: Final[WeakKeyDictionary[Outbox, str | None]] = WeakKeyDictionary()


def upgrade(op: Any, *, version: int, schema: str | None = None) -> None:
    """In an Alembic migration, create the tables and functions of a version. Safe to repeat.

    Raises:
        SchemaMismatch: this release does not know the version.
    """
    _check_version(version, MIGRATION_VERSION)
    tables = Tables(sa.MetaData(schema=schema))
    if op.get_context().as_sql:  # `alembic upgrade --sql` has no database to inspect
        for table in tables.metadata.sorted_tables:
            op.execute(sa.schema.CreateTable(table))
            for index in sorted(table.indexes, key=lambda one: str(one.name)):
                op.execute(sa.schema.CreateIndex(index))
    else:
        create_missing_tables(op.get_bind(), tables)
    install(op, schema)


def downgrade(op: Any, *, version: int, schema: str | None = None) -> None:
    """In an Alembic migration, return to a version. Version 0 has no tables and no functions.

    Raises:
        SchemaMismatch: this release does not know the version.
    """
    _check_version(version, 0)
    for statement in build_drop_statements(op.get_context().dialect.name, schema):
        op.execute(statement)


def install(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration on PostgreSQL, create the broker's tables and the functions."""
    if op.get_context().dialect.name == "postgresql":
        for script in build_postgres_scripts(schema):
            op.execute(script)


def uninstall(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration, drop what `install` created."""
    if op.get_context().dialect.name == "postgresql":
        op.execute(build_postgres_drop(schema))


def add_tables(metadata: sa.MetaData, outbox: Outbox, schema: str | None) -> None:
    """Make ``create_all``, ``drop_all`` and Alembic's autogenerate cover Tidegate."""
    _without_metadata.pop(outbox, None)
    table = metadata.info.get(OUTBOX_TABLE)
    if table is None or table.key not in metadata.tables:  # `MetaData.clear` keeps the info
        _define_tables(metadata, schema)
    if "alembic" in sys.modules:  # before 1.18, it loads no plugins
        register()


def create_with_any_metadata(outbox: Outbox, schema: str | None) -> None:
    """Until `add_tables`, let every ``create_all`` on the outbox's database create the tables."""
    _without_metadata[outbox] = schema
    if not sa.event.contains(sa.MetaData, "after_create", _create_for_outboxes):
        sa.event.listen(sa.MetaData, "after_create", _create_for_outboxes)


def _define_tables(metadata: sa.MetaData, schema: str | None) -> None:
    if schema in (None, metadata.schema):
        table = Tables(metadata).outbox
    else:
        tables = Tables(sa.MetaData(schema=schema))
        copies = {one: one.to_metadata(metadata) for one in tables.metadata.sorted_tables}
        table = copies[tables.outbox]
    metadata.info[OUTBOX_TABLE] = table
    sa.event.listen(metadata, "after_create", _after_create)
    sa.event.listen(metadata, "before_drop", _before_drop)


def _create_for_outboxes(created: sa.MetaData, connection: object, **_: object) -> None:
    if OUTBOX_TABLE not in created.info and isinstance(connection, sa.Connection):
        for outbox, schema in list(_without_metadata.items()):
            if outbox.is_reached_by(connection):
                metadata = sa.MetaData()
                _define_tables(metadata, schema)
                metadata.create_all(connection)


def _after_create(metadata: sa.MetaData, connection: object, **_: object) -> None:
    if isinstance(connection, sa.Connection) and connection.dialect.name == "postgresql":
        table = metadata.info[OUTBOX_TABLE]
        schema = connection.schema_for_object(table)
        if sa.inspect(connection).has_table(table.name, schema):
            connection.execute(_LOCK)
            for script in build_postgres_scripts(schema):
                connection.execute(script)


def _before_drop(
    metadata: sa.MetaData, connection: object, *, tables: Sequence[sa.Table], **_: object
) -> None:
    table = metadata.info[OUTBOX_TABLE]
    if (
        isinstance(connection, sa.Connection)
        and connection.dialect.name == "postgresql"
        and table in tables
    ):
        connection.execute(build_postgres_drop(connection.schema_for_object(table)))


def _check_version(version: int, supported: int) -> None:
    if version != supported:
        raise SchemaMismatch(
            f"The migration asks for version {version!r} of Tidegate's tables, but this release "
            f"migrates only from 0 to {MIGRATION_VERSION} and back. Upgrade Tidegate."
        )
