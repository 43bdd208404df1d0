"""Puts Tidegate's tables and SQL functions into an application's own schema management.

The PostgreSQL broker's tables and all functions are SQL scripts, which metadata cannot describe.
Generated migrations call `install` and `uninstall`, so their names and arguments must not change.
"""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary

import sqlalchemy as sa

from tidegate.backends.postgres_schema import quote_name
from tidegate.events.sql.migrations import build_postgres_scripts
from tidegate.events.sql.tables import Tables
from tidegate.live.alembic_plugin import OUTBOX_TABLE, register

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.live.outbox import Outbox


_LOCK: Final = sa.text("SELECT pg_advisory_xact_lock(hashtext('tidegate_schema'))")
_DROP: Final = """
DO $drop$ DECLARE
    home oid := {home};
    statement text;
BEGIN
    FOR statement IN
        SELECT 'DROP FUNCTION ' || oid::regprocedure FROM pg_proc WHERE pronamespace = home
        AND (proname IN ('tidegate_publish', 'tidegate_channel')
            OR starts_with(proname, 'tidegate_broker_'))
        UNION ALL
        SELECT 'DROP TABLE ' || oid::regclass FROM pg_class WHERE relnamespace = home
        AND relkind = 'r' AND starts_with(relname, 'tidegate_broker_')
    LOOP EXECUTE statement; END LOOP;
END $drop$"""
# All locks or none, for about 10 s. Taking them one by one would deadlock with a running relay.
_LOCK_TABLES: Final = """
DO $lock$ DECLARE
    tables text := (
        SELECT string_agg(oid::regclass::text, ', ') FROM pg_class
        WHERE relnamespace = {home} AND relkind = 'r' AND starts_with(relname, 'tidegate_'));
BEGIN
    FOR attempt IN 1 .. 1000 LOOP
        EXIT WHEN tables IS NULL;
        BEGIN
            EXECUTE 'LOCK TABLE ' || tables || ' NOWAIT';
            EXIT;
        EXCEPTION WHEN lock_not_available THEN PERFORM pg_sleep(0.01);
        END;
    END LOOP;
END $lock$"""
_HOME: Final = "(SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{}'))"

_without_metadata: Final[WeakKeyDictionary[Outbox, str | None]] = WeakKeyDictionary()


def install(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration on PostgreSQL, create the broker's tables and the functions."""
    if op.get_context().dialect.name == "postgresql":
        for script in build_postgres_scripts(schema):
            op.execute(script)


def uninstall(op: Any, schema: str | None = None) -> None:
    """In an Alembic migration, drop what `install` created."""
    if op.get_context().dialect.name == "postgresql":
        op.execute(_build_script(_DROP, schema))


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
        for script in _LOCK_TABLES, _DROP:
            connection.execute(_build_script(script, connection.schema_for_object(table)))


def _build_script(template: str, schema: str | None) -> sa.TextClause:
    prefix = "" if schema is None else quote_name(schema).replace("'", "''") + "."
    return sa.text(template.format(home=_HOME.format(f"{prefix}tidegate_broker_schema")))
