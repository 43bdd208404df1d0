"""Writes whose rows are unknown: raw SQL, undeclared cascades, and migrations on older schemas."""

import pytest
import sqlalchemy as sa
from alembic.migration import MigrationContext
from alembic.operations import Operations
from psycopg import sql as psycopg_sql
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Session
from starlette.applications import Starlette

from tests.live.helpers import async_url, item, on_postgres, on_sqlite, take_events
from tests.support.databases import postgres_server
from tidegate import Live
from tidegate.capture.raw_sql import find_written_tables
from tidegate.testing import capture_published


@pytest.mark.parametrize(
    ("sql", "tables"),
    [
        ('/* UPDATE a */ update ONLY public."Items" set x = 1', {"items"}),
        ("INSERT OR REPLACE INTO `items` SELECT * FROM users", {"items"}),
        ("WITH gone AS (DELETE FROM a RETURNING *) INSERT INTO b TABLE gone", {"a", "b"}),
        ("DELETE i FROM items i JOIN users", {"items"}),
        ("TRUNCATE TABLE a, s.b CASCADE", {"a", "b"}),
        ("COPY items (id) FROM STDIN", {"items"}),
        ("COPY items TO STDOUT", set()),
        ("SELECT 'DELETE FROM items' FROM items FOR UPDATE", set()),
        ("CREATE TRIGGER t AFTER INSERT ON a BEGIN DELETE FROM items; END", set()),
    ],
)
def test_find_written_tables(sql, tables):
    assert find_written_tables(sql) == tables


@on_sqlite
def test_raw_sql_warns_once_unless_handled(live, engine, caplog):
    statement = sa.text("UPDATE items SET title = ''")
    with Session(engine) as session:
        session.execute(statement)
        session.rollback()
        session.execute(statement)
        live.publish(session, "user:1", "items.cleared")
        session.commit()
        with live.suppress():
            session.execute(statement)
        session.execute(sa.text("DELETE FROM users"))
        session.commit()
        assert not caplog.text
        for _ in range(2):
            session.execute(statement)
            session.commit()
    (record,) = caplog.records
    assert all(word in record.message for word in ("'items'", "live.publish", "live.suppress()"))


INSERT = "INSERT INTO items (id, title) VALUES (1, ''), (2, '')"


def changed(count):
    return "items", "item.changed", {"count": count}


@pytest.fixture
def fixed(engine, models):
    live = Live(engine)
    live.watch(models.Item, "items")
    models.Base.metadata.create_all(engine)
    return live


def count_items(engine):
    with engine.connect() as connection:
        return connection.scalar(sa.text("SELECT count(*) FROM items"))


def test_raw_sql_publishes_on_a_fixed_channel(fixed, engine, caplog):
    with Session(engine) as session:
        session.execute(sa.text(INSERT))
        session.rollback()
        assert session.execute(sa.text(INSERT)).rowcount == 2
        session.execute(sa.text("UPDATE items SET title = 'none' WHERE id = 9"))
        with fixed.suppress():
            session.execute(sa.text("UPDATE items SET title = 'quiet'"))
        with session.begin_nested() as savepoint:
            session.execute(sa.text("DELETE FROM items"))
            savepoint.rollback()
        session.execute(sa.table("items").delete().where(sa.text("id = 1")))
        session.commit()
    assert take_events(engine) == [changed(2), changed(1)]
    assert not caplog.text


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_raw_sql_keeps_its_results(fixed, engine, level):
    with engine.execution_options(isolation_level=level).begin() as connection:
        connection.exec_driver_sql(INSERT)
        if engine.name == "sqlite":
            assert connection.scalar(sa.text("SELECT last_insert_rowid()")) == 2
        if engine.dialect.delete_returning:
            deleted = connection.scalars(sa.text("DELETE FROM items RETURNING id"))
            assert sorted(deleted) == [1, 2]
    expected = [changed(2), changed(None)] if engine.dialect.delete_returning else [changed(2)]
    assert take_events(engine) == (expected if level == "AUTOCOMMIT" else expected[-1:])


def build_last_read(engine):
    """Return a query about the connection's last write, which yields 2 after `INSERT_TWO`."""
    function = {"postgresql": "lastval", "sqlite": "changes"}.get(engine.name, "ROW_COUNT")
    return sa.text(f"SELECT {function}()")


INSERT_TWO = sa.text("INSERT INTO items (title) VALUES (''), ('')")


def test_a_transaction_can_ask_about_its_raw_write(fixed, engine):
    with Session(engine) as session, session.begin():
        session.execute(INSERT_TWO)
        assert session.scalar(build_last_read(engine)) == 2
    assert take_events(engine) == [changed(2)]


@pytest.mark.parametrize("level", ["AUTOCOMMIT", "SERIALIZABLE"])
def test_the_event_is_not_mistaken_for_the_raw_write(fixed, engine, level):
    read = build_last_read(engine)
    with engine.execution_options(isolation_level=level).connect() as connection:
        connection.execute(INSERT_TWO)
        if engine.name not in ("mysql", "mariadb"):  # where a commit resets the count
            connection.commit()
        assert dict(connection.execute(read).mappings().one()) in (
            {"lastval": 2},
            {"changes()": 2},
            {"ROW_COUNT()": 2},
        )
        connection.execute(INSERT_TWO)
        with fixed.suppress():
            connection.execute(sa.text("INSERT INTO items (title) VALUES ('')"))
        assert connection.scalar(read) == (5 if engine.name == "postgresql" else 1)
        connection.commit()
    assert sum(data["count"] for *_, data in take_events(engine)) == 4


@pytest.mark.backends
@pytest.mark.parametrize("database_url", ["mariadb"], indirect=True)
def test_a_later_statement_of_one_string_keeps_its_own_row_count(fixed, engine):
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        connection.execute(INSERT_TWO)
        connection.exec_driver_sql(
            """BEGIN NOT ATOMIC
                DELETE FROM items WHERE id = ROW_COUNT();
                INSERT INTO items (id, title) VALUES (100 + ROW_COUNT(), '');
            END"""
        )
        assert sorted(connection.scalars(sa.text("SELECT id FROM items"))) == [1, 101]


async def test_an_async_engine_can_ask_about_its_raw_write(fixed, engine):
    async_engine = create_async_engine(async_url(engine.url), isolation_level="AUTOCOMMIT")
    async with async_engine.connect() as connection:
        await connection.execute(INSERT_TWO)
        assert await connection.scalar(build_last_read(engine)) == 2
    await async_engine.dispose()
    assert take_events(engine) == [changed(2)]


def test_a_loop_of_raw_sql_publishes_once(fixed, engine):
    with capture_published() as captured, Session(engine) as session, session.begin():
        for _ in range(50):
            session.execute(INSERT_TWO)
    assert take_events(engine) == [changed(100)]
    assert [event.data for event in captured] == [{"count": 100}]


@on_sqlite
def test_raw_sql_in_a_leading_savepoint_commits_with_its_event(fixed, engine):
    plain = sa.create_engine(engine.url)  # without the fixture's BEGIN
    with plain.connect() as connection, connection.begin_nested():
        connection.execute(INSERT_TWO)
    plain.dispose()
    assert (count_items(engine), take_events(engine)) == (2, [changed(2)])


@on_postgres
def test_the_commit_of_an_aborted_transaction_raises_nothing(fixed, engine):
    with engine.begin() as connection:
        connection.execute(INSERT_TWO)
        with pytest.raises(sa.exc.DataError):
            connection.execute(sa.text("SELECT 1 / 0"))
    assert (count_items(engine), take_events(engine)) == (0, [])


async def test_raw_sql_of_an_async_engine_publishes(fixed, engine):
    async_engine = create_async_engine(async_url(engine.url))
    async with async_engine.begin() as connection:
        await connection.execute(sa.text(INSERT))
    await async_engine.dispose()
    assert take_events(engine) == [changed(2)]


@on_sqlite
def test_a_raw_batch_that_fails_midway_publishes(fixed, engine):
    statement = sa.text("INSERT INTO items (id, title) VALUES (:id, '')")
    with engine.begin() as connection, pytest.raises(sa.exc.IntegrityError):
        connection.execute(statement, [{"id": 1}, {"id": 1}])
    assert (count_items(engine), take_events(engine)) == (1, [changed(None)])


@on_sqlite
def test_raw_sql_warns_about_the_other_channels(engine, models, caplog):
    Live(engine).watch(models.Item, ["items", "user:{owner_id}"])
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.text(INSERT))
    assert take_events(engine) == [changed(2)]
    assert "watched table 'items'" in caplog.text


def test_raw_sql_succeeds_without_the_outbox(engine, models, caplog):
    models.Base.metadata.create_all(engine)
    Live(engine).watch(models.Item, "items")
    with engine.begin() as connection:
        connection.execute(sa.text(INSERT))
    assert count_items(engine) == 2
    assert "watched table 'items'" in caplog.text


@on_postgres
@pytest.mark.parametrize(
    "setup",
    [
        "SELECT 1",
        """GRANT INSERT ON tidegate_outbox TO pg_monitor;
        ALTER TABLE tidegate_outbox ENABLE ROW LEVEL SECURITY""",
        "CREATE SCHEMA other AUTHORIZATION pg_monitor CREATE TABLE tidegate_outbox (id int)",
    ],
    ids=["no_grant", "row_security", "another_outbox"],
)
def test_raw_sql_succeeds_without_the_permission_to_publish(fixed, engine, caplog, setup):
    with engine.begin() as connection:
        connection.exec_driver_sql(setup)
        connection.exec_driver_sql("GRANT INSERT ON items TO pg_monitor")
        connection.exec_driver_sql("SET LOCAL ROLE pg_monitor")
        connection.execute(sa.text(INSERT))
    assert (count_items(engine), take_events(engine)) == (2, [])
    assert "watched table 'items'" in caplog.text


@on_postgres
@pytest.mark.parametrize("may_create", [True, False])
def test_lastval_survives_under_another_role(fixed, engine, may_create):
    with engine.execution_options(isolation_level="AUTOCOMMIT").connect() as connection:
        for kind in "TABLES", "SEQUENCES":
            connection.exec_driver_sql(f"GRANT ALL ON ALL {kind} IN SCHEMA public TO pg_monitor")
        if not may_create:
            connection.exec_driver_sql(f"REVOKE TEMP ON DATABASE {engine.url.database} FROM PUBLIC")
        connection.execute(INSERT_TWO)
        connection.exec_driver_sql("SET ROLE pg_monitor")
        connection.execute(INSERT_TWO)
        assert connection.scalar(build_last_read(engine)) == 4
        connection.exec_driver_sql("RESET ROLE")
    assert take_events(engine) == [changed(2)] * (2 if may_create else 1)


@pytest.mark.slow
def test_a_transaction_with_raw_sql_can_be_prepared(models, caplog):
    with postgres_server() as server:
        server.execute("ALTER SYSTEM SET max_prepared_transactions = 1")
        server.stop()
        server.start()
        engine = sa.create_engine(server.create_database(), isolation_level="AUTOCOMMIT")
        Live(engine).watch(models.Item, "items")
        models.Base.metadata.create_all(engine)
        with engine.connect() as connection:
            connection.exec_driver_sql("BEGIN")
            connection.execute(INSERT_TWO)
            assert connection.scalar(build_last_read(engine)) == 2
            connection.exec_driver_sql("PREPARE TRANSACTION 'first'")
            connection.exec_driver_sql("COMMIT PREPARED 'first'")
        assert count_items(engine) == 2
        engine.dispose()
    assert "watched table 'items'" in caplog.text


@on_postgres
@pytest.mark.parametrize("moment", ["ddl_command_start", "ddl_command_end"])
def test_raw_sql_succeeds_where_ddl_is_forbidden(fixed, engine, moment):
    with engine.begin() as connection:
        connection.exec_driver_sql(
            f"""CREATE FUNCTION forbid() RETURNS event_trigger LANGUAGE plpgsql
            AS $$ BEGIN RAISE 'no DDL'; END $$;
            CREATE EVENT TRIGGER forbid ON {moment} WHEN TAG IN ('CREATE SEQUENCE')
            EXECUTE FUNCTION forbid()"""
        )
        connection.execute(INSERT_TWO)
    assert count_items(engine) == 2
    assert take_events(engine) == ([] if moment == "ddl_command_start" else [changed(2)])


@on_postgres
@pytest.mark.parametrize("kind", ["copy", "cte", "nested", "driver"])
def test_other_opaque_writes_warn(live, engine, models, caplog, kind):
    with engine.begin() as connection:
        if kind == "copy":
            connection.execute(sa.table("items").delete())
        elif kind == "nested":
            inner = sa.insert(models.Item).values(id=9, owner_id=1, title="").cte()
            outer = sa.insert(models.User).add_cte(inner).returning(models.User.id)
            connection.execute(outer, [{"id": 3}, {"id": 4}])
        elif kind == "cte":
            connection.execute(sa.select(sa.delete(models.Item).returning(models.Item.id).cte()))
        else:
            connection.exec_driver_sql("TRUNCATE items")
    assert "watched table 'items'" in caplog.text


@on_postgres
@pytest.mark.parametrize("kind", ["template", "nested", "composed", "bytes"])
@pytest.mark.parametrize("verb", ["SELECT", "DELETE"])
def test_psycopgs_statement_objects_are_read(live, engine, caplog, kind, verb):
    name = "items"
    source = t"FROM {psycopg_sql.Identifier('public', name):i}"
    start = psycopg_sql.SQL(verb)
    statement = {
        "template": t"{start:q} FROM {name:i} WHERE title = {'DELETE FROM items'}",
        "nested": t"{start:q} {source:q}",
        "composed": start + psycopg_sql.SQL(" FROM {}").format(psycopg_sql.Identifier(name)),
        "bytes": f"{verb} FROM items".encode(),
    }[kind]
    with engine.begin() as connection:
        connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
    assert ("watched table 'items'" in caplog.text) == (verb == "DELETE")


@on_sqlite
@pytest.mark.parametrize("kind", ["plain", "columns", "entities"])
@pytest.mark.parametrize("is_write", [False, True])
def test_a_whole_tstring_is_read(live, engine, models, caplog, kind, is_write):
    table = models.Item.__table__
    statement = sa.tstring(t"SELECT * FROM {table}")
    if is_write:
        statement = sa.tstring(t"UPDATE {table} SET title = {'new'} RETURNING *")
    if kind == "columns":
        statement = statement.columns(*table.c)
    elif kind == "entities":
        statement = sa.select(models.Item).from_statement(statement)
    with Session(engine) as session, session.begin():
        session.execute(statement).all()
    assert ("watched table 'items'" in caplog.text) == is_write


@pytest.mark.slow
@pytest.mark.parametrize("is_declared", [False, True])
async def test_an_undeclared_cascade_warns_at_startup(engine, models, caplog, is_declared):
    (key,) = models.Item.__table__.foreign_key_constraints
    key.ondelete = "CASCADE"
    live, app = Live(engine), Starlette()
    live.watch(models.Item, "user:{owner_id}")
    live.channels(app)(lambda _: [])
    models.Base.metadata.create_all(engine)
    key.ondelete = "CASCADE" if is_declared else None
    async with app.router.lifespan_context(app):
        assert ("'users' makes the database write 'items'" in caplog.text) != is_declared


def test_a_migration_publishes_only_where_it_can(engine, models, caplog):
    live = Live(engine)
    live.watch(models.Item, "user:{owner_id}", fields=["title"])
    table = models.Item.__table__

    def write(connection, key):
        with Session(connection) as session:
            session.execute(sa.update(table).values(owner_id=1))
            live.publish(session, "news", "migrated")
            session.execute(sa.text(f"INSERT INTO items (id) VALUES ({key})"))

    with (
        engine.begin() as connection,
        Operations.context(MigrationContext.configure(connection)) as op,
    ):
        op.create_table("items", sa.Column("id", sa.Integer), sa.Column("owner_id", sa.Integer))
        write(connection, 1)  # without the outbox
        models.Base.metadata.create_all(connection)
        write(connection, 2)  # without a watched column
        op.add_column("items", sa.Column("title", sa.String(50)))
        connection.execute(sa.delete(table).where(table.c.id == 1))
    deleted = (*item("deleted", 1)[:2], {"id": 1, "title": None})
    assert take_events(engine) == [("news", "migrated", None), deleted]
    assert not caplog.text


@on_sqlite
def test_create_all_may_seed_a_watched_table(engine, models):
    table = models.Item.__table__
    sa.event.listen(table, "after_create", lambda _, c, **__: c.execute(table.insert()))
    Live(engine).watch(models.Item, "items")
    models.Base.metadata.create_all(engine)
    with engine.connect() as connection:
        assert connection.scalar(sa.select(sa.func.count()).select_from(table)) == 1
