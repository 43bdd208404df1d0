"""A hook makes the same random calls on the cursor of a watched and of an unwatched write."""

import asyncio
import random
import sqlite3

import asyncpg
import psycopg
import psycopg.rows
import psycopg2.extras
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import registry

from tests.live.helpers import collect_misses
from tidegate import Live
from tidegate.testing import capture_published

ASYNC_DRIVERS = {"aiosqlite", "asyncpg", "psycopg_async", "asyncmy"}
CONNECT_ARGUMENTS = {
    "client_binding": {"cursor_factory": psycopg.ClientCursor},
    "dict_rows": {"cursor_factory": psycopg2.extras.DictCursor},
    "named_rows": {"cursor_factory": psycopg2.extras.NamedTupleCursor},
}
CASES = [
    ("sqlite", "sqlite+pysqlite", ""),
    ("sqlite", "sqlite+aiosqlite", ""),
    ("postgres", "postgresql+psycopg", ""),
    ("postgres", "postgresql+psycopg", "client_binding"),
    ("postgres", "postgresql+psycopg_async", ""),
    ("postgres", "postgresql+psycopg2", ""),
    ("postgres", "postgresql+psycopg2", "dict_rows"),
    ("postgres", "postgresql+psycopg2", "named_rows"),
    ("postgres", "postgresql+asyncpg", ""),
    pytest.param("mariadb", "mysql+pymysql", "", marks=pytest.mark.backends),
    pytest.param("mariadb", "mysql+asyncmy", "", marks=pytest.mark.backends),
]
# These show the SQL that was sent, or are objects of one connection.
UNCOMPARED = {"query", "connection", "adapters", "pgresult", "pgresult_ptr", "row_factory"}
UNCOMPARED |= {"await_", "index", "Record"}  # internals, despite their names


def describe(value):
    """Return a comparable form that keeps the kind of each row and container."""
    if hasattr(value, "fetchone"):
        return "cursor"
    if isinstance(value, dict):
        return "dict", [(name, describe(item)) for name, item in value.items()]
    if isinstance(value, list | tuple | sqlite3.Row | asyncpg.Record):
        names = list(value.keys()) if hasattr(value, "keys") else getattr(value, "_fields", None)
        return type(value).__name__.lstrip("_"), names, [describe(item) for item in value]
    return repr(value)


def read_attributes(cursor, rng):
    names = {name for name in dir(cursor.__class__) if not name.startswith("_")} - UNCOMPARED
    values = {name: getattr(cursor, name, "missing") for name in sorted(names)}
    return {name: value for name, value in values.items() if not callable(value)}


def read_result(cursor, rng):
    result = cursor.pgresult
    return None if result is None else (result.status, result.nfields, result.ntuples)


def set_row_factory(cursor, rng):
    if isinstance(cursor, sqlite3.Cursor):
        cursor.row_factory = rng.choice([None, sqlite3.Row, lambda c, row: (c.description, row)])
    elif isinstance(cursor, psycopg.Cursor):
        kinds = psycopg.rows.dict_row, psycopg.rows.namedtuple_row, psycopg.rows.tuple_row
        cursor.row_factory = rng.choice(kinds)


def scroll(cursor, rng):
    steps, mode = rng.randint(-1, 3), rng.choice(["relative", "absolute"])
    if isinstance(cursor, psycopg2.extensions.cursor) and cursor.description is None:
        return None  # without a result, it only compares the position with a leftover count
    return cursor.scroll(steps, mode)


def close_in_block(cursor, rng):
    if not isinstance(cursor, sqlite3.Cursor):
        with cursor as entered:
            return entered is cursor
    return cursor.close()


CALLS = [
    *[read_attributes] * 4,
    read_result,
    set_row_factory,
    close_in_block,
    lambda cursor, rng: cursor.fetchone(),
    lambda cursor, rng: cursor.fetchone(),
    lambda cursor, rng: cursor.fetchmany(),
    lambda cursor, rng: cursor.fetchmany(rng.randint(1, 4)),
    lambda cursor, rng: cursor.fetchmany(size=rng.randint(1, 4)),
    lambda cursor, rng: cursor.fetchall(),
    lambda cursor, rng: list(cursor),
    lambda cursor, rng: next(iter(cursor)),
    lambda cursor, rng: setattr(cursor, "arraysize", rng.randint(1, 3)),
    lambda cursor, rng: cursor.execute("SELECT 1 AS a UNION SELECT 2 ORDER BY 1"),
    lambda cursor, rng: cursor.executemany("DELETE FROM items WHERE id < 0", [(), ()]),
    lambda cursor, rng: cursor.close(),
]


# SQLAlchemy's adapters lack these, return coroutines from them, or fail to await.
SYNCHRONOUS_CALLS = [
    scroll,
    lambda cursor, rng: cursor.set_result(rng.randint(-3, 3)),
    lambda cursor, rng: [(result.rowcount, result.description) for result in cursor.results()],
    *[lambda cursor, rng: cursor.nextset()] * 3,
]


def choose_write(items, rng, dialect):
    """Return a statement, its parameters, and whether it writes a row."""
    if dialect in ("mysql", "mariadb"):  # only an insert's own RETURNING is extended there
        kind, returns = "insert", True
    else:
        kind, returns = rng.choice(["insert", "update", "delete", "many"]), rng.random() < 0.5
    if kind == "many":
        statement = (
            items.update().where(items.c.owner_id == sa.bindparam("key")).values(title="many")
        )
        return statement, [{"key": key} for key in (1, 2, 99)], True
    count = rng.randint(1 if kind == "insert" else 0, 3)
    if kind == "insert":
        statement = items.insert().values([{"id": 10 + n, "owner_id": 1} for n in range(count)])
    else:
        statement = items.update().values(title="new") if kind == "update" else items.delete()
        statement = statement.where(items.c.id <= count)
    return statement.returning(items.c.id, items.c.title) if returns else statement, None, count > 0


def run_rounds(connection, items, seeds, *, is_watched):
    """Return what each call gave, for each seed."""
    dialect, is_async = connection.dialect, connection.dialect.is_async
    binds_in_client = dialect.driver == "psycopg2" or (
        getattr(connection.connection.dbapi_connection, "cursor_factory", None)
        is psycopg.ClientCursor
    )
    calls = CALLS if is_async else CALLS + SYNCHRONOUS_CALLS
    is_batch_count_known = dialect.driver != "asyncpg"  # watching makes it known there
    logs, state = {}, {}

    def is_write(context):
        return context.is_crud and context.compiled.statement.table is items and "rng" in state

    @sa.event.listens_for(connection, "before_cursor_execute", retval=True)
    def add_statements(_connection, _cursor, sql, parameters, context, many):
        if is_write(context) and binds_in_client and not many:
            rng = state["rng"]
            sql = rng.choice(["", "SELECT 7 AS seven; ", "SET LOCAL a.b = 'c'; SELECT 8; "]) + sql
            if dialect.driver == "psycopg":
                sql += rng.choice(["", "; SELECT 9 AS nine", "; RESET a.b"])
        return sql, parameters

    @sa.event.listens_for(connection, "after_cursor_execute")
    def make_calls(_connection, cursor, _sql, _parameters, context, many):
        if not is_write(context):
            return
        rng, log = state.pop("rng"), state["log"]
        for call in rng.choices(calls, k=8):
            try:
                value = call(cursor, rng)
            except Exception as error:  # noqa: BLE001 - it is compared
                value = type(error)
            is_count_unknown = many and not is_batch_count_known
            if call is read_attributes and isinstance(value, dict) and is_count_unknown:
                value.pop("rowcount", None)
            log.append((calls.index(call), describe(value)))
        # Whatever the calls have done, the statement must be able to end.
        context.cursor = connection.connection.cursor()
        context.cursor.execute("SELECT 1 AS id, '' AS title WHERE 1 = 0")

    for seed in seeds:
        rng = random.Random(seed)
        statement, parameters, has_rows = choose_write(items, rng, dialect.name)
        with connection.begin():
            connection.exec_driver_sql("DELETE FROM items")
            connection.execute(items.insert(), [{"id": n, "owner_id": n} for n in (1, 2, 3)])
        state.update(rng=rng, log=logs.setdefault(seed, []))
        with capture_published() as events, collect_misses() as misses, connection.begin():
            connection.execute(statement, parameters).close()
        assert (bool(events), misses) == (is_watched and has_rows, set()), seed
    return logs


def run_twin(url, arguments, seeds, *, is_watched):
    mappers = registry()
    items = sa.Table(
        "items",
        mappers.metadata,
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("owner_id", sa.Integer),
        sa.Column("title", sa.String(20)),
    )
    mappers.map_imperatively(model := type("Item", (), {}), items)
    is_async = url.get_driver_name() in ASYNC_DRIVERS
    create_engine = create_async_engine if is_async else sa.create_engine
    engine = create_engine(url, poolclass=sa.NullPool, connect_args=arguments)
    if is_watched:
        Live(engine).watch(model, "user:{owner_id}")

    def run(connection):
        with connection.begin():
            mappers.metadata.create_all(connection)
        return run_rounds(connection, items, seeds, is_watched=is_watched)

    async def run_async():
        async with engine.connect() as connection:
            return await connection.run_sync(run)

    if is_async:
        return asyncio.run(run_async())
    with engine.connect() as connection:
        return run(connection)


@pytest.mark.parametrize("rounds", [60, pytest.param(600, marks=pytest.mark.long)])
@pytest.mark.parametrize(("server", "driver", "variant"), CASES)
def test_the_cursor_behaves_as_the_drivers(create_database, server, driver, variant, rounds):
    plain, watched = (
        run_twin(
            sa.make_url(create_database(server)).set(drivername=driver),
            CONNECT_ARGUMENTS.get(variant, {}),
            range(rounds),
            is_watched=is_watched,
        )
        for is_watched in (False, True)
    )
    for seed, expected in plain.items():
        assert len(expected) == 8
        assert watched[seed] == expected, seed
