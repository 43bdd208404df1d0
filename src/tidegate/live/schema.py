"""Puts Tidegate's tables and SQL functions into an application's own schema management.

The PostgreSQL broker's tables and all functions are SQL scripts, which metadata cannot describe.
Generated migrations call `upgrade`, `downgrade`, `install` and `uninstall`, so their names,
arguments and results must not change.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from tidegate.errors import SchemaMismatch
from tidegate.events.sql.migrations import (
    build_drop_statements,
    build_postgres_drop,
    build_postgres_schema,
    build_postgres_scripts,
    create_missing_tables,
)
from tidegate.events.sql.tables import Tables
from tidegate.live.alembic_plugin import LIVE_OUTBOX, MIGRATION_VERSION, find_outboxes, register

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.live.outbox import Outbox

__all__ = ["downgrade", "install", "uninstall", "upgrade"]

_LOCK: Final = sa.text("SELECT pg_advisory_xact_lock(hashtext('tidegate_schema'))")

_without_metadata: Final[WeakKeyDictionary[Outbox, str | None]] = WeakKeyDictionary()


def upgrade(op: Any, *, version: int, schema: str | None = None) -> None:
    """In an Alembic migration, create the tables and functions of a version. Safe to repeat.

    Raises:
        SchemaMismatch: this release does not know the version.
    """
    _check_version(version, MIGRATION_VERSION)
    tables = Tables(sa.MetaData(schema=schema))
    if op.get_context().dialect.name == "postgresql" and (actual := _translate(op, schema)):
        op.execute(build_postgres_schema(actual))
    if op.get_context().as_sql:  # `alembic upgrade --sql` has no database to inspect
        for table in tables.metadata.sorted_tables:
            op.execute(sa.schema.CreateTable(table))
            for index in sorted(table.indexes, key=lambda index: str(index.name)):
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
    for statement in build_drop_statements(op.get_context().dialect.name, _translate(op, schema)):
        op.execute(statement)


def install(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration on PostgreSQL, create the broker's tables and the functions."""
    if op.get_context().dialect.name == "postgresql":
        for script in build_postgres_scripts(_translate(op, schema)):
            op.execute(script)


def uninstall(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration, drop what `install` created."""
    if op.get_context().dialect.name == "postgresql":
        op.execute(build_postgres_drop(_translate(op, schema)))


def add_tables(metadata: sa.MetaData, outbox: Outbox, schema: str | None) -> None:
    """Make ``create_all``, ``drop_all`` and Alembic's autogenerate cover Tidegate."""
    _without_metadata.pop(outbox, None)
    if not find_outboxes(metadata):
        _define_tables(metadata, schema)
    _add_hooks()


def create_with_any_metadata(outbox: Outbox, schema: str | None) -> None:
    """Until `add_tables`, let every ``create_all`` on the outbox's database create the tables."""
    _without_metadata[outbox] = schema
    _add_hooks()


def _add_hooks() -> None:
    register()
    # On all metadata, because applications merge theirs by copying the tables.
    if not sa.event.contains(sa.MetaData, "after_create", _after_create):
        sa.event.listen(sa.MetaData, "after_create", _after_create)
        sa.event.listen(sa.MetaData, "before_drop", _before_drop)


def _translate(op: Any, schema: str | None) -> str | None:
    """Apply the connection's ``schema_translate_map``, which SQLAlchemy does only for tables."""
    options = {} if op.get_context().as_sql else op.get_bind().get_execution_options()
    renamed: dict[str | None, str | None] = options.get("schema_translate_map") or {}
    return renamed.get(schema, schema)


def _define_tables(metadata: sa.MetaData, schema: str | None) -> None:
    if schema in (None, metadata.schema):
        table = Tables(metadata).outbox
    else:
        tables = Tables(sa.MetaData(schema=schema))
        copies = {table: table.to_metadata(metadata) for table in tables.metadata.sorted_tables}
        table = copies[tables.outbox]
    table.info[LIVE_OUTBOX] = True


def _after_create(metadata: sa.MetaData, connection: object, **_: object) -> None:
    if not isinstance(connection, sa.Connection):  # a mock engine's
        return
    if not (outboxes := find_outboxes(metadata)):
        _create_without_metadata(connection)
    elif connection.dialect.name == "postgresql":
        for table in outboxes:
            schema = connection.schema_for_object(table)
            if sa.inspect(connection).has_table(table.name, schema):
                connection.execute(_LOCK)
                for script in build_postgres_scripts(schema):
                    connection.execute(script)


def _create_without_metadata(connection: sa.Connection) -> None:
    for outbox, schema in list(_without_metadata.items()):
        if outbox.is_reached_by(connection):
            metadata = sa.MetaData()
            _define_tables(metadata, schema)
            metadata.create_all(connection)


def _before_drop(
    _metadata: sa.MetaData, connection: object, *, tables: Sequence[sa.Table] = (), **_: object
) -> None:
    if isinstance(connection, sa.Connection) and connection.dialect.name == "postgresql":
        for table in tables:
            if LIVE_OUTBOX in table.info:
                connection.execute(build_postgres_drop(connection.schema_for_object(table)))


def _check_version(version: int, supported: int) -> None:
    if version != supported:
        raise SchemaMismatch(
            f"The migration asks for version {version!r} of Tidegate's tables, but this release "
            f"migrates only from 0 to {MIGRATION_VERSION} and back. Upgrade Tidegate."
        )
