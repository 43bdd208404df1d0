"""Creates and drops the tables, and checks their schema version."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from tidegate.backends.postgres.schema import (
    BROKER_VERSION,
    build_broker_schema,
    list_broker_functions,
    list_broker_tables,
    quote_name,
)
from tidegate.backends.sql.database import DIALECTS, Database
from tidegate.backends.sql.missing_tables import EventTablesMissing, TablesMissing
from tidegate.errors import SchemaMismatch
from tidegate.events.sql.publish_function import build_publish_function
from tidegate.events.sql.sequences import advance_sequences
from tidegate.events.sql.tables import CREATED_BY_DJANGO, RELAY_VERSION, SCHEMA_VERSION, Tables

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


# Serializes concurrent upgrades. SQLite's write transaction does that by itself.
_LOCKS: Final = {
    "postgresql": "SELECT pg_advisory_xact_lock(hashtext('tidegate_schema'))",
    "mysql": "SELECT GET_LOCK('tidegate_schema', 3600)",  # released on disconnect
}
# A function locates the schema if another tool has dropped the tables. The block takes all locks or
# none, for about 10 s, because taking them one by one would deadlock with a running relay.
_DROP: Final = """
DECLARE
    home oid := coalesce(
        (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('{prefix}tidegate_outbox')),
        (SELECT pronamespace FROM pg_proc WHERE oid = to_regproc('{prefix}tidegate_broker_last')));
    tables text := (
        SELECT string_agg(oid::regclass::text, ', ') FROM pg_class
        WHERE relnamespace = home AND relkind = 'r' AND relname = ANY ('{{{locked}}}'));
    statement text;
BEGIN
    FOR attempt IN 1 .. 1000 LOOP
        EXIT WHEN tables IS NULL;
        BEGIN
            EXECUTE 'LOCK TABLE ' || tables || ' NOWAIT';
            EXIT;
        EXCEPTION WHEN lock_not_available THEN PERFORM pg_sleep(0.01);
        END;
    END LOOP;
    FOR statement IN
        SELECT 'DROP FUNCTION ' || oid::regprocedure FROM pg_proc
        WHERE pronamespace = home AND proname = ANY ('{{{functions}}}')
        UNION ALL
        SELECT 'DROP TABLE ' || oid::regclass FROM pg_class
        WHERE relnamespace = home AND relkind = 'r' AND relname = ANY ('{{{dropped}}}')
    LOOP EXECUTE statement; END LOOP;
    IF home IS NOT NULL THEN
        EXECUTE 'DROP TYPE IF EXISTS ' || home::regnamespace || '.tidegate_broker_head';
    END IF;
END"""


async def upgrade(url: str, *, schema: str | None = None, broker: bool = True) -> None:
    """Create or upgrade Tidegate's tables. Safe to repeat, and to run from several processes.

    ``broker=False`` omits PostgreSQL's broker tables and SQL functions, which a bus does not use.
    An id sequence that is behind its table is advanced, with a warning.

    Raises:
        DatabaseUnavailable: the database cannot be reached or rejects a statement.
        SchemaMismatch: a newer Tidegate release created the tables.
    """
    database = Database(url, schema)
    try:
        async with database.begin() as connection:
            await connection.run_sync(_upgrade, database, broker=broker)
    finally:
        await database.close()


async def check_schema(database: Database) -> None:
    """Raise `SchemaMismatch` unless the database has tables that this release can use."""
    database.follow_test_database()
    is_file = database.dialect == "sqlite" and database.name != ":memory:"
    if is_file and not Path(database.name).exists():  # noqa: ASYNC240
        raise database.missing_tables()  # connecting would create an empty file
    try:
        async with database.connect() as connection:
            table = Tables(sa.MetaData(schema=database.schema)).version
            await connection.run_sync(_read_version, database, table, SCHEMA_VERSION)
    except TablesMissing as error:
        if database.dialect != "postgresql" or database.schema is not None:
            raise
        async with database.connect() as connection:
            search_path = await connection.scalar(sa.text("SHOW search_path"))
        raise database.missing_tables(search_path) from error


async def check_outbox_schema(database: Database, tables: Tables) -> None:
    """Like `check_schema`, and also for `Tables.added`, which an inbox does not use."""

    def check(connection: sa.Connection) -> None:
        has_table = sa.inspect(connection).has_table
        missing = [table.name for table in tables.added if not has_table(table.name, table.schema)]
        if missing:
            raise EventTablesMissing(
                f"Some of Tidegate's tables are missing in {database}: {', '.join(missing)}.",
                database.migration_advice,
            )
        _read_version(connection, database, tables.relay_version, RELAY_VERSION)

    await check_schema(database)
    async with database.connect() as connection:
        await connection.run_sync(check)


def schema_sql(dialect: str, *, schema: str | None = None, upgrade: bool = False) -> str:
    """Return the SQL that creates the tables in ``postgresql``, ``mysql`` or ``sqlite``.

    With ``upgrade``, it adds only what an existing outbox may lack, and keeps what exists.
    """
    tables = Tables(sa.MetaData(schema=schema))
    return _render(_statements(tables, DIALECTS[dialect], upgrade=upgrade), dialect)


def build_drop_sql(dialect: str, *, schema: str | None = None) -> str:
    """Return the SQL of `build_drop_statements`."""
    return _render(build_drop_statements(DIALECTS[dialect], schema), dialect)


def build_drop_statements(dialect: str, schema: str | None) -> list[sa.ExecutableDDLElement]:
    """Return the statements that drop those of Tidegate's tables and functions that exist."""
    if dialect == "postgresql":
        return [build_postgres_drop(schema, with_outbox=True)]
    tables = Tables(sa.MetaData(schema=schema)).metadata.sorted_tables
    return [sa.schema.DropTable(table, if_exists=True) for table in tables]


def build_postgres_drop(schema: str | None, *, with_outbox: bool = False) -> sa.DDL:
    """Return the reverse of `build_postgres_scripts`. ``with_outbox`` adds all of `Tables`."""
    broker = list_broker_tables()
    tables = [*Tables(sa.MetaData()).metadata.tables, *broker]
    block = _DROP.format(
        prefix="" if schema is None else quote_name(schema).replace("'", "''") + ".",
        locked=",".join(tables),
        dropped=",".join(tables if with_outbox else broker),
        functions=",".join(["tidegate_publish", "tidegate_channel", *list_broker_functions()]),
    )
    return _do(block)


def build_postgres_schema(schema: str) -> sa.DDL:
    """Return a ``CREATE SCHEMA IF NOT EXISTS`` that needs no permission if the schema exists."""
    name = quote_name(schema)
    literal = name.replace("'", "''")
    return _do(
        f"BEGIN IF to_regnamespace('{literal}') IS NULL THEN CREATE SCHEMA {name}; END IF; END"
    )


def create_missing_tables(connection: sa.Connection, tables: Tables) -> None:
    """Create those of `Tables` and their indexes that do not exist."""
    for table in tables.metadata.sorted_tables:
        table.create(connection, checkfirst=True)
        # MySQL commits each DDL statement, so an interrupted run can leave indexes missing.
        for index in table.indexes:
            index.create(connection, checkfirst=True)


def build_postgres_scripts(schema: str | None) -> list[sa.DDL]:
    """Return the statements that add the broker and ``tidegate_publish`` to an existing outbox."""
    return [_do(build_broker_schema(schema)), _do(build_publish_function(schema))]


def _statements(tables: Tables, dialect: str, *, upgrade: bool) -> Iterator[sa.ClauseElement]:
    if tables.metadata.schema is not None:
        yield sa.schema.CreateSchema(tables.metadata.schema, if_not_exists=True)
    for table in tables.added if upgrade else tables.metadata.sorted_tables:
        yield sa.schema.CreateTable(table, if_not_exists=upgrade)
        for index in sorted(table.indexes, key=lambda i: str(i.name)):
            yield sa.schema.CreateIndex(index, if_not_exists=upgrade and dialect != "mysql")
    if dialect == "postgresql":
        yield from build_postgres_scripts(tables.metadata.schema)
    if not upgrade:
        yield tables.version.insert().values(version=SCHEMA_VERSION)


def _render(statements: Iterable[sa.ClauseElement], dialect: str) -> str:
    target = sa.make_url(f"{DIALECTS[dialect]}://").get_dialect()()
    compiled = (
        statement.compile(dialect=target, compile_kwargs={"literal_binds": True})
        for statement in statements
    )
    return "\n\n".join(f"{str(statement).strip()};" for statement in compiled)


def _do(block: str) -> sa.DDL:
    """Quote a PL/pgSQL block so that it survives tools that split scripts at semicolons."""
    escapes = str.maketrans({"\\": r"\\", "'": "''", ";": r"\073", "%": r"\045"})
    return sa.DDL(f"DO E'{block.translate(escapes)}'")  # type: ignore[no-untyped-call]


def _upgrade(connection: sa.Connection, database: Database, *, broker: bool) -> None:
    if database.dialect in _LOCKS:
        connection.exec_driver_sql(_LOCKS[database.dialect])
    if database.schema is not None and not sa.inspect(connection).has_schema(database.schema):
        connection.execute(sa.schema.CreateSchema(database.schema))
    tables = Tables(sa.MetaData(schema=database.schema))
    for table, version in (tables.version, SCHEMA_VERSION), (tables.relay_version, RELAY_VERSION):
        table.create(connection, checkfirst=True)
        if not _read_version(connection, database, table, version):
            connection.execute(table.insert().values(version=version))
    create_missing_tables(connection, tables)
    if database.dialect == "postgresql":
        advance_sequences(connection, tables)
    if broker and database.dialect == "postgresql":
        connection.execute(_do(build_broker_schema(database.schema)))
        table = sa.Table("tidegate_broker_schema", tables.metadata, sa.Column("version"))
        _read_version(connection, database, table, BROKER_VERSION)
        connection.execute(_do(build_publish_function(database.schema)))
    # Last, because a running relay locks this table's rows.
    versions = tables.relay_version
    connection.execute(versions.delete().where(versions.c.version == CREATED_BY_DJANGO))


def _read_version(
    connection: sa.Connection, database: Database, table: sa.Table, supported: int
) -> int | None:
    version: int | None = connection.scalar(sa.select(sa.func.max(table.c.version)))
    if version is not None and version > supported:
        raise SchemaMismatch(
            f"The tables in {database} have schema version {version}, but this release supports "
            f"version {supported}. Upgrade Tidegate."
        )
    return version
