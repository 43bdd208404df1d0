"""A handler that returns with uncommitted writes fails, and one that loses nothing does not."""

import asyncio
import gc
import sqlite3
import subprocess
import sys
from contextvars import ContextVar

import flask
import psycopg
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy import orm

from tests.events.outbox.support import with_driver
from tidegate import EventBus
from tidegate.events import Middleware, RawEvent, Retry

INSERT = "INSERT INTO credit (number) VALUES (1)"
UPDATE_NOTHING = "UPDATE credit SET number = 2 WHERE id < 0"
LOST = "returned with uncommitted writes"
MARIADB = pytest.param("mariadb", marks=pytest.mark.backends)
EACH_DATABASE = pytest.mark.parametrize("url", ["sqlite", "postgres", MARIADB], indirect=True)
BUILT_IN = pytest.mark.parametrize("url", ["sqlite", "postgres"], indirect=True)


class Base(orm.DeclarativeBase):
    pass


class Credit(Base):
    __tablename__ = "credit"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    number: orm.Mapped[int]


@pytest.fixture
def url(request, tmp_path):
    kind = getattr(request, "param", "sqlite")
    if kind == "postgres":
        return request.getfixturevalue("postgres_url")
    if kind == "mariadb":
        return request.getfixturevalue("mariadb").create_database()
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def app(url):
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = with_driver(url)
    return app


@pytest.fixture
def db(app):
    return SQLAlchemy(app)


@pytest.fixture(autouse=True)
def engine(app, db):
    with app.app_context():
        engine = db.engine
    Base.metadata.create_all(engine)
    yield engine
    engine.dispose()


@pytest.fixture
def run_jobs(tmp_path):
    async def run_jobs(handler, numbers=(1,), *, attempts=3, **options):
        """Handle the numbers in order, and return the error of each dead letter."""
        bus = EventBus.durable(f"sqlite:///{tmp_path}/events.db", **options)
        await bus.create_tables()
        loop = asyncio.get_running_loop()
        ended = asyncio.Event()

        def is_last(number):
            if number is None:
                loop.call_soon_threadsafe(ended.set)
            return number is None

        def call(number):
            return None if is_last(number) else handler(number)

        async def await_call(number):
            return None if is_last(number) else await handler(number)

        chosen = await_call if handler.__name__.endswith("async") else call
        bus.subscribe("credit", chosen, name="grant", retry=Retry(attempts, base=0))
        async with bus, asyncio.timeout(60):
            for number in *numbers, None:
                await bus.publish(RawEvent("credit", number), key="account")
            await ended.wait()
        async with bus:  # the stop has recorded every outcome
            return [str(letter) for letter in await bus.dlq.list()]

    return run_jobs


async def handle_in_flask(app, handler, **options):
    """Handle one event in memory, and return the messages of the errors."""
    errors = []
    bus = EventBus(error_sink=lambda error, _: errors.append(str(error)), **options)
    bus.subscribe("credit", handler, retry=Retry(attempts=3, base=0))
    with app.app_context():
        async with bus:
            await bus.publish(RawEvent("credit", None))
    return errors


def read_numbers(engine):
    with engine.connect() as connection:
        return sorted(connection.scalars(sa.select(Credit.number)))


def assert_one_loss(errors):
    assert len(errors) == 1
    assert LOST in errors[0]


def execute(session, *statements):
    for statement in statements:
        result = session.execute(sa.text(statement))
        if result.returns_rows:
            result.all()


def add(session):
    session.add(Credit(number=1))


def flush(session):
    session.add_all([Credit(number=1), Credit(number=1)])
    session.flush()


def write_before_an_undone_savepoint(session):
    execute(session, INSERT)
    with session.begin_nested() as savepoint:
        execute(session, INSERT)
        savepoint.rollback()


def undo_a_savepoint(session):
    with session.begin_nested() as savepoint:
        execute(session, INSERT)
        savepoint.rollback()


def read_after_a_commit(session):
    execute(session, INSERT)
    session.commit()
    execute(session, "SELECT number FROM credit")


def lock_and_update_nothing(session):
    read_after_a_commit(session)
    session.scalar(sa.select(Credit).with_for_update())
    execute(session, UPDATE_NOTHING)


def commit_on_the_driver(session):
    execute(session, INSERT)
    session.connection().connection.commit()


def write_with_autocommit(session):
    session.connection(execution_options={"isolation_level": "AUTOCOMMIT"})
    execute(session, INSERT)


def roll_back(session):
    flush(session)
    session.rollback()


def run_sql(*statements):
    return lambda session: execute(session, *statements)


WRITERS = {
    "add": add,
    "flush": flush,
    "commented": run_sql(f"/* a */ -- b\n{INSERT}"),
    "returning": run_sql(f"{INSERT} RETURNING id", "SELECT 1"),
    "savepoint": write_before_an_undone_savepoint,
}
INNOCENTS = {
    "commented": run_sql("-- UPDATE\nSELECT count(*) FROM credit", "SELECT abs(1)"),
    "quoted": run_sql("WITH a AS (SELECT ') UPDATE x' AS b) SELECT b FROM a"),
    "no row": run_sql(UPDATE_NOTHING, "DELETE FROM credit WHERE id < 0 RETURNING id"),
    "temporary": run_sql("CREATE TEMPORARY TABLE t (n int)", "INSERT INTO t VALUES (1)"),
    "textual commit": run_sql(INSERT, "COMMIT", "SELECT number FROM credit"),
    "savepoint": undo_a_savepoint,
    "read after commit": read_after_a_commit,
    "lock": lock_and_update_nothing,
    "driver's commit": commit_on_the_driver,
    "autocommit": write_with_autocommit,
    "rollback": roll_back,
}


@EACH_DATABASE
@pytest.mark.parametrize("kind", INNOCENTS)
async def test_a_call_that_loses_nothing_succeeds(app, db, kind):
    assert await handle_in_flask(app, lambda: INNOCENTS[kind](db.session)) == []


@EACH_DATABASE
@pytest.mark.parametrize("kind", WRITERS)
async def test_uncommitted_writes_fail_without_a_retry(app, db, engine, kind):
    teardowns = []
    app.teardown_appcontext(teardowns.append)
    assert_one_loss(await handle_in_flask(app, lambda: WRITERS[kind](db.session)))
    assert teardowns == [None, None]  # of the only call, and of the pushed context
    assert read_numbers(engine) == []
    assert engine.pool.checkedout() == 0


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
@pytest.mark.parametrize("statement", ["SELECT add_credit()", "TRUNCATE credit"])
async def test_postgres_reports_other_writes(app, db, engine, statement):
    with engine.begin() as connection:
        execute(connection, f"CREATE FUNCTION add_credit() RETURNS void LANGUAGE sql AS '{INSERT}'")
    assert_one_loss(await handle_in_flask(app, lambda: execute(db.session, statement)))


LOCK = "SELECT * FROM credit FOR UPDATE"
CALL = "SELECT add_credit(1)"
IDLE_CALL = "SELECT add_credit(0)"
UNDO = ["SAVEPOINT a", CALL, "ROLLBACK TO SAVEPOINT a"]
HIDDEN_WRITES = [
    [CALL, UPDATE_NOTHING],
    [UPDATE_NOTHING, LOCK, CALL, IDLE_CALL],
    ["DELETE FROM credit WHERE id = (SELECT add_credit (1))"],
    [f"DO $$ BEGIN {INSERT}; END $$", UPDATE_NOTHING],
    [f"WITH added AS ({INSERT}) {UPDATE_NOTHING}"],
    ["TRUNCATE credit", UPDATE_NOTHING],
    [INSERT, "LOCK credit", UPDATE_NOTHING],
    [CALL, "SAVEPOINT a", INSERT, "ROLLBACK TO SAVEPOINT a"],
]
NO_WRITES = [
    [IDLE_CALL, LOCK, UPDATE_NOTHING],
    [LOCK, UPDATE_NOTHING, IDLE_CALL],
    [LOCK, UPDATE_NOTHING, *UNDO],
    [CALL, "COMMIT", LOCK, UPDATE_NOTHING],
    [
        IDLE_CALL,
        "INSERT INTO credit VALUES (1, 1) ON CONFLICT (id) DO UPDATE SET id = 1 WHERE false",
    ],
]


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
async def test_writes_beside_a_statement_that_changed_nothing(app, engine, driver):
    shop = sa.create_engine(engine.url.set(drivername=f"postgresql+{driver}"), pool_size=1)
    session = orm.Session(shop)
    app.teardown_appcontext(lambda _: session.close())
    body = "INSERT INTO credit (number) SELECT generate_series(1, $1); SELECT -1"
    execute(session, f"CREATE FUNCTION add_credit(int) RETURNS int LANGUAGE sql AS '{body}'")
    for statements in HIDDEN_WRITES + NO_WRITES:
        execute(session, INSERT)  # the server still counts this in the next transaction
        session.commit()
        errors = await handle_in_flask(app, lambda _, sql=statements: execute(session, *sql))
        assert len(errors) == (statements in HIDDEN_WRITES), statements
        assert all(LOST in error for error in errors)
    shop.dispose()


async def test_a_write_through_a_view_on_sqlite(engine, run_jobs):
    with engine.begin() as connection:
        execute(
            connection,
            "CREATE VIEW credits AS SELECT number FROM credit",
            f"CREATE TRIGGER redirect INSTEAD OF INSERT ON credits BEGIN {INSERT}; END",
        )

    def grant(_number):
        execute(orm.Session(engine), "INSERT INTO credits VALUES (1)", UPDATE_NOTHING)
        gc.collect()

    assert_one_loss(await run_jobs(grant))


@pytest.mark.parametrize("url", ["postgres", MARIADB], indirect=True)
async def test_a_two_phase_session(app, engine):
    session = orm.Session(engine, twophase=True)
    app.teardown_appcontext(lambda _: session.close())
    assert_one_loss(await handle_in_flask(app, lambda: execute(session, INSERT)))
    assert await handle_in_flask(app, lambda: execute(session, LOCK, UPDATE_NOTHING)) == []
    assert read_numbers(engine) == []


@pytest.mark.parametrize("url", [MARIADB], indirect=True)
@pytest.mark.parametrize("prepares", [False, True])
async def test_a_teardown_may_commit_in_two_phases(app, engine, prepares):
    session = orm.Session(engine, twophase=True)
    app.teardown_appcontext(lambda _: session.commit())

    def grant():
        execute(session, INSERT)
        if prepares:
            session.prepare()

    assert await handle_in_flask(app, grant) == []
    assert read_numbers(engine) == [1]


@pytest.mark.parametrize("write", [add, flush])
@pytest.mark.parametrize("fails_afterwards", [False, True])
async def test_a_teardown_may_commit(app, db, engine, write, fails_afterwards):
    @app.teardown_appcontext
    def commit(_error):
        db.session.commit()
        if fails_afterwards and "is_call" in flask.g:
            raise KeyError

    def grant():
        flask.g.is_call = True
        write(db.session)

    assert await handle_in_flask(app, grant) == []
    assert 1 in read_numbers(engine)


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
async def test_a_commit_that_fails_in_the_teardown_fails_the_call(app, db, engine):
    with engine.begin() as connection:
        execute(connection, "ALTER TABLE credit ADD UNIQUE (number) INITIALLY DEFERRED")
    app.teardown_appcontext(lambda _: db.session.commit())
    assert_one_loss(await handle_in_flask(app, lambda: flush(db.session)))


async def test_an_earlier_commit_does_not_cover_a_later_write(app, db, engine):
    def grant():
        read_after_a_commit(db.session)
        db.session.get(Credit, 1).number = 2

    assert_one_loss(await handle_in_flask(app, grant))
    assert read_numbers(engine) == [1]


@BUILT_IN
@pytest.mark.parametrize(
    "commits", ["nobody", "rollback", "handler", "teardown", "with", "statement"]
)
async def test_a_drivers_connection_in_g(app, engine, url, commits):
    pool = []

    @app.teardown_appcontext
    def close(_error):
        if connection := flask.g.pop("db", None):
            if commits == "teardown":
                connection.commit()
            elif commits == "rollback":
                connection.rollback()
                pool.append(connection)
                return
            elif commits == "statement":
                connection.execute("COMMIT")
            elif commits == "with":
                with connection:
                    pass
            connection.close()

    def grant():
        if engine.name == "sqlite":
            flask.g.db = sqlite3.connect(
                engine.url.database, autocommit=False, check_same_thread=False
            )
        else:
            flask.g.db = psycopg.connect(url)
        flask.g.db.execute(INSERT)
        if commits == "handler":
            flask.g.db.commit()
            flask.g.db.execute("SELECT * FROM credit").fetchall()

    errors = await handle_in_flask(app, grant)
    for connection in pool:
        connection.close()
    if commits in ("nobody", "rollback"):
        assert_one_loss(errors)
    else:
        assert (errors, read_numbers(engine)) == ([], [1])


async def test_an_event_in_an_uncommitted_transaction_is_a_write(app, db, url):
    outbox = EventBus.durable(url)
    await outbox.create_tables()
    errors = await handle_in_flask(
        app, lambda: outbox.publish_sync(RawEvent("bonus", 1), tx=db.session)
    )
    assert_one_loss(errors)


# -- durable handlers ------------------------------------------------------------------------


async def test_a_flask_job_becomes_a_dead_letter(app, db, engine, run_jobs):
    def grant(number):
        db.session.add(Credit(number=number))
        if number == 2:
            db.session.commit()

    with app.app_context():
        assert_one_loss(await run_jobs(grant, [1, 2]))
    assert read_numbers(engine) == [2]


@pytest.mark.parametrize("kind", ["scoped", "shared", "dropped"])
@pytest.mark.parametrize("flushes", [False, True])
async def test_a_job_without_flask_becomes_a_dead_letter(engine, run_jobs, kind, flushes):
    scoped = orm.scoped_session(orm.sessionmaker(engine))
    shared = orm.Session(engine)
    get_session = {"scoped": scoped, "shared": lambda: shared, "dropped": scoped.session_factory}

    def write(number):
        session = get_session[kind]()
        session.add(Credit(number=number))
        if flushes:
            session.flush()
        if number == 2:
            session.commit()

    def grant(number):
        write(number)
        gc.collect()

    assert_one_loss(await run_jobs(grant, [1, 2]))
    assert read_numbers(engine) == [2]


async def test_a_job_owns_the_transaction_that_a_reader_left_open(engine, run_jobs):
    failures = [ConnectionError()]

    def grant(number):
        if number == 0:
            session.scalar(sa.select(Credit))
            return
        session.add(Credit(number=number))
        if number == 2:
            if failures:
                raise failures.pop()
            session.commit()

    with orm.Session(engine) as session:
        assert_one_loss(await run_jobs(grant, [0, 1, 0, 2]))
    assert read_numbers(engine) == [2]


@pytest.mark.parametrize("in_flask", [False, True])
async def test_a_middleware_may_commit_after_the_job(app, engine, run_jobs, in_flask):
    current = ContextVar("session")

    class UnitOfWork(Middleware):
        async def around_handle(self, delivery, handle):
            with orm.Session(engine) as session, current.set(session):
                await handle(delivery)
                session.commit()

    def grant(_number):
        add(current.get())

    if in_flask:
        with app.app_context():
            assert await run_jobs(grant, middlewares=[UnitOfWork()]) == []
    else:
        assert await run_jobs(grant, middlewares=[UnitOfWork()]) == []
    assert read_numbers(engine) == [1]


async def test_an_async_job_may_commit_after_its_return(engine, run_jobs):
    async def grant_async(_number):
        add(session)

    with orm.Session(engine) as session:
        assert await run_jobs(grant_async) == []
        session.commit()
    assert read_numbers(engine) == [1]


async def test_a_connection_in_g_that_stays_open_is_left_alone(app, tmp_path):
    shared = sqlite3.connect(tmp_path / "shared.db", check_same_thread=False)
    shared.execute("CREATE TABLE credit (number int)")
    shared.execute("INSERT INTO credit VALUES (1)")  # other code is about to commit this

    def grant():
        flask.g.db = shared

    assert await handle_in_flask(app, grant) == []
    assert shared.in_transaction
    shared.close()


IN_MEMORY = [
    ":memory:",
    "",
    "file::memory:",
    "file:a?mode=memory&cache=shared",
    "file:/a?vfs=memdb",
]


@pytest.mark.parametrize("name", [*IN_MEMORY, "memory.db"])
async def test_scratch_writes_count_only_in_a_file(run_jobs, tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    driver = sqlite3.connect(name, uri=True, check_same_thread=False)
    scratch = sa.create_engine("sqlite://", creator=lambda: driver, poolclass=sa.StaticPool)
    Base.metadata.create_all(scratch)
    sessions = []

    def grant(number):
        for session in sessions:
            session.close()
        sessions.append(orm.Session(scratch))
        [add, flush, run_sql(INSERT)][number](sessions[-1])

    errors = await run_jobs(grant, [0, 1, 2])
    sessions[-1].close()
    scratch.dispose()
    assert len(errors) == (0 if name in IN_MEMORY else 3)


async def test_scratch_writes_do_not_hide_a_forgotten_commit(engine, run_jobs):
    scratch = sa.create_engine("sqlite://", poolclass=sa.NullPool)

    def grant(_number):
        add(orm.Session(scratch, binds={Credit: engine}))

    assert_one_loss(await run_jobs(grant))


@pytest.mark.parametrize("table", ["main.credit", "shop.credit"])
async def test_a_drivers_connection_in_memory(app, engine, table):
    app.teardown_appcontext(lambda _: "db" in flask.g and flask.g.db.close())

    def grant():
        flask.g.db = driver = sqlite3.connect(":memory:")
        driver.row_factory = lambda _, row: dict(enumerate(row))
        driver.execute("ATTACH ? AS shop", [engine.url.database])
        driver.execute("CREATE TABLE main.credit (number int)")
        driver.execute(INSERT.replace("credit", table))

    assert len(await handle_in_flask(app, grant)) == (1 if table == "shop.credit" else 0)


DJANGO_SCRATCH = """
import asyncio, django
from django.conf import settings
database = dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")
settings.configure(DATABASES=dict(default=database))
django.setup()
from django.db import connection, transaction
from tidegate import EventBus
from tidegate.events import RawEvent, Retry

failures = [ConnectionError()]

async def main():
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    bus = EventBus.durable("sqlite:///events.db", retry=Retry(attempts=2, base=0))
    await bus.create_tables()

    @bus.on("credit", name="grant")
    def grant(_):
        with connection.cursor() as cursor:
            cursor.execute("CREATE TABLE IF NOT EXISTS scratch (number int)")
            transaction.set_autocommit(False)
            cursor.execute("INSERT INTO scratch VALUES (1)")
            if failures:
                raise failures.pop()
            print(cursor.execute("SELECT count(*) FROM scratch").fetchone()[0])
        loop.call_soon_threadsafe(ended.set)

    async with bus:
        await bus.publish(RawEvent("credit", 1))
        await ended.wait()
    async with bus:
        print(len(await bus.dlq.list()))

asyncio.run(main())
"""


def test_a_django_job_may_leave_writes_in_memory(tmp_path):
    command = [sys.executable, "-c", DJANGO_SCRATCH]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.stdout.split() == ["1", "0"], done.stderr


DJANGO_WORKER = """
import asyncio, django
from django.conf import settings
settings.configure(DATABASES=dict(default={database!r}))
django.setup()
from django.db import connection, transaction
from tidegate import EventBus
from tidegate.events import RawEvent, Retry

failures = [ConnectionError()]

async def main():
    loop, ended = asyncio.get_running_loop(), asyncio.Event()
    bus = EventBus.durable("sqlite:///events.db", retry=Retry(attempts=2, base=0))
    await bus.create_tables()

    @bus.on("credit", name="grant")
    def grant(number):
        if number == 4:
            loop.call_soon_threadsafe(ended.set)
            return
        transaction.set_autocommit(False)
        with connection.cursor() as cursor:
            if number == 3:
                cursor.execute("SELECT * FROM credit")
                return
            cursor.execute("INSERT INTO credit (number) VALUES (%s)", [number])
        if number == 2:
            if failures:
                raise failures.pop()
            transaction.commit()

    async with bus:
        for number in 1, 2, 3, 4:
            await bus.publish(RawEvent("credit", number), key="account")
        await ended.wait()
    async with bus:
        for letter in await bus.dlq.list():
            print(letter)

asyncio.run(main())
"""


@BUILT_IN
def test_a_django_job_without_autocommit_becomes_a_dead_letter(engine, url, tmp_path):
    database = {"ENGINE": f"django.db.backends.{engine.name}", "NAME": engine.url.database}
    if engine.name == "sqlite":
        database["ENGINE"] += "3"
    else:
        database["OPTIONS"] = psycopg.conninfo.conninfo_to_dict(url)
    command = [sys.executable, "-c", DJANGO_WORKER.format(database=database)]
    done = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    assert_one_loss(done.stdout.splitlines())
    assert read_numbers(engine) == [2]
