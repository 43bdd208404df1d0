"""A plain handler's own SQLAlchemy sessions, with and without Flask."""

import io
import threading
import time
from contextlib import closing

import flask
import pytest
import sqlalchemy as sa
from flask_sqlalchemy import SQLAlchemy
from psycopg import sql
from sqlalchemy import orm

from tests.events.outbox.support import with_driver
from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.events import Middleware, RawEvent, Retry
from tidegate.testing import InterceptedBus, RecordingBus

TWICE = Retry(attempts=2, base=0)
INSERT = sa.text("INSERT INTO credit (number) VALUES (:number)")
EACH_DATABASE = pytest.mark.parametrize(
    "url",
    ["sqlite", "postgres", pytest.param("mariadb", marks=pytest.mark.backends)],
    indirect=True,
)


class Base(orm.DeclarativeBase):
    pass


class Credit(Base):
    __tablename__ = "credit"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    number: orm.Mapped[int]


@pytest.fixture
def url(request, tmp_path):
    kind = getattr(request, "param", "sqlite")
    if kind == "memory":
        return "sqlite://"
    if kind == "postgres":
        return with_driver(request.getfixturevalue("postgres_url"))
    if kind == "mariadb":
        return with_driver(request.getfixturevalue("mariadb").create_database())
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.fixture
def app(url):
    app = flask.Flask("shop")
    app.config["SQLALCHEMY_DATABASE_URI"] = url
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


def read_numbers(engine):
    with engine.connect() as connection:
        return sorted(connection.scalars(sa.select(Credit.number)))


def list_warnings(caplog):
    return [message for message in caplog.messages if "returned with" in message]


def fail_once(failures, number):
    if number in failures:
        failures.remove(number)
        raise ConnectionError


async def handle(handler, numbers, *, key="account", middlewares=(), **options):
    errors = []
    bus = EventBus(middlewares=middlewares, error_sink=lambda error, _: errors.append(error))
    bus.subscribe("credit", handler, retry=TWICE, **options)
    async with bus:
        for number in numbers:
            await bus.publish(RawEvent("credit", number), key=key)
    return errors


@pytest.mark.parametrize("kind", ["add", "execute", "connection"])
async def test_a_retry_writes_once(engine, kind, caplog):
    failures = {1}

    def grant(number):
        if kind == "add":
            owner.add(Credit(number=number))
        else:
            owner.execute(INSERT, {"number": number})
        fail_once(failures, number)
        owner.commit()

    scoped = orm.scoped_session(orm.sessionmaker(engine))
    with closing(engine.connect() if kind == "connection" else scoped) as owner:
        await handle(grant, [1, 2])
    assert read_numbers(engine) == [1, 2]
    assert not list_warnings(caplog)


@pytest.mark.parametrize("url", ["postgres"], indirect=True)
@pytest.mark.parametrize("kind", ["template", "composed", "bytes"])
async def test_a_handler_can_write_with_any_statement_of_psycopg(engine, kind):
    def grant(number):
        text = f"INSERT INTO credit (number) VALUES ({number})"
        statements = {
            "template": t"INSERT INTO credit (number) VALUES ({number})",
            "composed": sql.SQL(text),
            "bytes": text.encode(),
        }
        with engine.begin() as connection:
            connection.exec_driver_sql(statements[kind], execution_options={"no_parameters": True})

    assert await handle(grant, [1]) == []
    assert read_numbers(engine) == [1]


async def test_an_open_transaction_survives_a_later_failure_and_is_logged_once(engine, caplog):
    failures = {2}

    def grant(number):
        session.flush()  # only now does the earlier call's session get a connection
        fail_once(failures, number)
        session.add(Credit(number=number))
        if number % 2 == 0:
            session.commit()

    with orm.Session(engine) as session:
        await handle(grant, [1, 2, 3, 4])
    assert read_numbers(engine) == [1, 2, 3, 4]
    (warning,) = list_warnings(caplog)
    assert ".grant returned with a SQLAlchemy transaction" in warning


async def test_a_failure_rolls_back_what_the_calls_own_thread_has_added(engine):
    failures = {1}

    def grant(number):
        session.begin()
        helper = threading.Thread(target=session.add, args=[Credit(number=number)])
        helper.start()
        helper.join(30)
        fail_once(failures, number)
        session.commit()

    with orm.Session(engine) as session:
        assert not await handle(grant, [1])
    assert read_numbers(engine) == [1]


async def test_a_failure_keeps_the_outer_transaction_that_its_session_joined(engine):
    def fail(_number):
        session.scalar(sa.select(Credit.id))
        raise ConnectionError

    with engine.begin() as connection, orm.Session(connection) as session:
        connection.execute(INSERT, {"number": 7})
        await handle(fail, [1])
    assert read_numbers(engine) == [7]


@pytest.mark.parametrize("first_commits", [True, False])
async def test_a_failure_keeps_a_concurrent_calls_write(engine, first_commits):
    first_added = threading.Event()
    second_added = threading.Event()
    first_failed = threading.Event()
    bus = EventBus(error_sink=lambda *_: first_failed.set())

    @bus.on("credit")
    def first():
        session.add(Credit(number=1))
        if first_commits:
            session.commit()
        first_added.set()
        second_added.wait(30)
        raise ConnectionError

    @bus.on("credit")
    def second():
        first_added.wait(30)
        session.add(Credit(number=2))
        second_added.set()
        first_failed.wait(30)
        session.commit()

    with orm.Session(engine) as session:
        async with bus:
            await bus.publish(RawEvent("credit", None))
    assert 2 in read_numbers(engine)


async def test_concurrent_calls_have_their_own_contexts(app, db, engine, caplog):
    together = threading.Barrier(4, timeout=30)
    sessions = set()

    @app.teardown_appcontext
    def close_report(_error):
        if "report" in flask.g:
            flask.g.report.close()

    def grant(number):
        assert "connection" not in flask.g
        flask.g.number = number + flask.g.offset
        flask.g.report.write("x")
        sessions.add(db.session())
        together.wait()
        db.session.add(Credit(number=flask.g.number))
        db.session.commit()

    with app.app_context(), engine.connect() as flask.g.connection:
        flask.g.offset = 10
        flask.g.report = io.StringIO()
        assert not await handle(grant, range(8), key=None, concurrency=4)
        assert flask.g.report.getvalue() == "x" * 8
    assert read_numbers(engine) == list(range(10, 18))
    assert len(sessions) == 8
    assert not list_warnings(caplog)


@pytest.mark.slow
@EACH_DATABASE
async def test_reads_do_not_keep_a_connection(app, db, engine, caplog):
    def grant(number):
        credit = Credit(number=number)
        db.session.add(credit)
        db.session.commit()
        db.session.scalar(sa.select(Credit).with_for_update())
        db.session.scalar(sa.text("WITH c AS (SELECT id FROM credit) SELECT count(*) FROM c"))
        db.session.scalar(sa.select(sa.func.count(Credit.id)))
        credit.number = number  # unchanged

    with app.app_context():
        assert not await handle(grant, [1, 2])
        assert engine.pool.checkedout() == 0
    assert not list_warnings(caplog)


async def test_a_middlewares_own_context_is_used(app, db, engine):
    class UnitOfWork(Middleware):
        async def around_handle(self, delivery, handle):
            with app.app_context():
                await handle(delivery)
                db.session.commit()

    def grant(number):
        db.session.add(Credit(number=number))

    with app.app_context():
        await handle(grant, [1, 2], middlewares=[UnitOfWork()])
    assert read_numbers(engine) == [1, 2]


async def test_a_failed_teardown_repeats_no_call_and_keeps_no_connection(app, db, engine, caplog):
    failures = {1}
    calls = []
    app.teardown_appcontext(lambda _: fail_once(failures, 1))
    with app.app_context():
        await handle(lambda number: calls.append(db.session.scalar(sa.select(number))), [1])
    assert calls == [1]
    assert engine.pool.checkedout() == 0
    assert "A teardown function of Flask failed" in caplog.text


async def test_a_call_that_returns_after_its_timeout_keeps_no_write(app, db, caplog):
    released = threading.Event()
    teardowns = []
    app.teardown_appcontext(teardowns.append)

    def grant(number):
        db.session.add(Credit(number=number))
        released.wait(60)

    with app.app_context():
        await handle(grant, [1], timeout=0.01)
        released.set()
        await eventually(lambda: list(map(type, teardowns)) == [TimeoutError] * 2)
    assert not list_warnings(caplog)


async def test_an_intercepted_handler_uses_the_tests_session(app, db, caplog):
    bus = EventBus()
    bus.subscribe("credit", lambda number: db.session.add(Credit(number=number)))
    with app.app_context():
        async with InterceptedBus(bus):
            await bus.publish(RawEvent("credit", 1))
        assert [credit.number for credit in db.session.new] == [1]
    assert not list_warnings(caplog)


async def test_a_handler_sees_a_pushed_request(app):
    hosts = []
    with app.test_request_context(base_url="https://shop.example"):
        await handle(lambda: hosts.append(flask.request.host), [1, 2])
    assert hosts == ["shop.example"] * 2


# -- rows and values from outside of a call --------------------------------------------------


def create_credit(db):
    credit = Credit(id=1, number=0)
    db.session.add(credit)
    db.session.commit()
    return credit


@pytest.fixture
def increase(db):
    def increase(number):
        db.session.get(Credit, 1).number += number
        db.session.commit()

    return increase


async def test_a_query_at_startup_causes_no_warning(app, db, increase, caplog):
    with app.app_context():
        create_credit(db)
        assert db.session.query(Credit).count() == 1
        await handle(increase, [1])
    assert not caplog.records


async def test_an_inherited_row_is_logged_at_the_start(app, db, increase, caplog):
    with app.app_context():
        db.session.add(Credit(number=0))
        await handle(increase, [])
    assert ".increase gets its own db.session" in caplog.text


async def test_a_row_that_is_loaded_after_the_start_is_logged_once(app, db, increase, caplog):
    bus = EventBus()
    bus.subscribe("credit", increase)
    with app.app_context():
        async with bus:
            flask.g.credit = create_credit(db)
            await bus.publish_batch([RawEvent("credit", 1), RawEvent("credit", 2)])
    assert caplog.text.count(".increase gets its own db.session") == 1


def load_credit(db):
    create_credit(db)
    return db.session.query(Credit).one()


@pytest.mark.parametrize("prepare", [create_credit, load_credit])
@pytest.mark.parametrize("kind", ["set", "flush", "flag"])
async def test_each_change_to_an_inherited_row_fails_its_call(app, db, engine, prepare, kind):
    def grant(number):
        if kind == "flag":  # as a mutable type does
            assert credit.number == 0
            orm.attributes.flag_modified(credit, "number")
        else:
            credit.number += number
        if kind == "flush":
            orm.object_session(credit).flush()
        db.session.commit()

    with app.app_context():
        credit = prepare(db)
        errors = await handle(grant, [1, 2])
        db.session.rollback()
    assert len(errors) == 2
    assert all("changed Credit.number" in str(error) for error in errors)
    assert read_numbers(engine) == [0]


async def test_a_refused_change_to_an_inherited_row_is_not_saved_later(app, db, engine):
    with app.app_context():
        credit = load_credit(db)
        assert await handle(lambda number: setattr(credit, "number", number), [1])
        db.session.commit()
    assert read_numbers(engine) == [0]


@pytest.mark.parametrize("kind", ["read", "same", "merge", "own session", "middleware", "other"])
@pytest.mark.parametrize("prepare", [create_credit, load_credit])
async def test_an_inherited_row_that_loses_nothing_fails_no_call(app, db, engine, kind, prepare):
    class Commit(Middleware):
        async def around_handle(self, delivery, handle):
            await handle(delivery)
            db.session.commit()

    def grant(number):
        if kind == "read":
            db.session.get(Credit, credit.id).number = credit.number + number
        elif kind == "same":
            credit.number = credit.number
            db.session.get(Credit, 1).number = number
        elif kind == "other":  # code outside of the call, which commits later
            other = threading.Thread(target=setattr, args=(credit, "number", number))
            other.start()
            other.join()
        else:
            credit.number += number
        if kind == "merge":
            db.session.merge(credit)
        elif kind == "own session":
            orm.object_session(credit).commit()
        db.session.commit()

    with app.app_context():
        credit = prepare(db)
        assert not await handle(grant, [1], middlewares=[Commit()] if kind == "middleware" else [])
        if kind == "other":
            db.session.commit()
    assert read_numbers(engine) == [1]


async def test_a_retry_that_repeats_its_change_to_an_inherited_row_fails(app, db):
    failures = {1}

    def grant(number):
        credit.number = number
        fail_once(failures, number)
        db.session.commit()

    with app.app_context():
        credit = load_credit(db)
        errors = await handle(grant, [1])
    assert ["changed Credit.number" in str(error) for error in errors] == [True]


async def test_an_undone_change_makes_no_reader_use_the_inherited_session(app, db):
    numbers = []
    queries = []

    def grant(number):
        numbers.append(credit.number)
        credit.number += number

    with app.app_context():
        credit = load_credit(db)
        # Concurrent calls would share that session's connection.
        sa.event.listen(db.session(), "do_orm_execute", queries.append)
        assert len(await handle(grant, [1, 2])) == 2
    assert (numbers, queries) == ([0, 0], [])


async def test_an_equal_value_does_not_change_an_inherited_row(app, db, engine):
    def grant(number):
        credit.number = number  # decoded, and so another object

    with app.app_context():
        credit = create_credit(db)
        credit.number = 100_000
        db.session.commit()
        db.session.refresh(credit)
        assert not await handle(grant, [100_000])


async def test_a_stale_cached_row_may_get_the_value_that_is_stored(app, db, engine):
    def grant(number):
        db.session.get(Credit, 1).number = number
        db.session.commit()
        credit.number = number

    with app.app_context():
        credit = load_credit(db)
        with engine.begin() as other_process:
            other_process.execute(sa.update(Credit).values(number=1))
        assert not await handle(grant, [1])


async def test_a_detached_row_may_serve_as_a_cache(app, db, engine):
    def grant(number):
        db.session.execute(sa.update(Credit).values(number=Credit.number + number))
        db.session.commit()
        credit.number += number

    with app.app_context():
        credit = load_credit(db)
        db.session.remove()
        assert not await handle(grant, [1, 2])
    assert read_numbers(engine) == [credit.number] == [3]


@pytest.mark.parametrize("inheritance", ["expression", "concrete"])
async def test_an_inherited_row_may_have_polymorphic_models_beside_it(app, db, inheritance):
    class Account(db.Model):
        id = sa.Column(sa.Integer, primary_key=True)
        number = sa.Column(sa.Integer)
        if inheritance == "expression":
            __mapper_args__ = {"polymorphic_on": sa.case((number > 9, "big"), else_="small")}

    class Savings(Account):
        if inheritance == "expression":
            __mapper_args__ = {"polymorphic_identity": "small"}
        else:
            __tablename__ = "savings"
            __mapper_args__ = {"concrete": True}
            id = sa.Column(sa.Integer, primary_key=True)

    with app.app_context():
        db.create_all()
        account = Savings() if inheritance == "expression" else Account()
        db.session.add(account)
        db.session.commit()
        [error] = await handle(lambda number: setattr(account, "number", number), [1])
    assert f"changed {type(account).__name__}.number" in str(error)


async def test_a_session_that_all_contexts_share_may_commit_in_the_teardown(app, db, engine):
    session = orm.Session(engine)
    db.session = orm.scoped_session(lambda: session, scopefunc=lambda: None)
    app.teardown_appcontext(lambda _: session.commit())
    with app.app_context():
        credit = load_credit(db)
        assert not await handle(lambda number: setattr(credit, "number", number), [1])
    assert read_numbers(engine) == [1]


@pytest.mark.parametrize("cached_by", ["startup", "call"])
async def test_a_row_is_saved_if_only_its_id_is_cached(app, db, engine, cached_by, caplog):
    cache = {}

    def grant(number):
        if "id" not in cache:
            cache["id"] = db.session.query(Credit).one().id
        db.session.get(Credit, cache["id"]).number += number
        db.session.commit()

    with app.app_context():
        credit = create_credit(db)
        if cached_by == "startup":
            cache["id"] = credit.id
        db.session.remove()
        await handle(grant, [1, 2])
    assert read_numbers(engine) == [3]
    assert not caplog.records


async def test_calls_share_a_buffer_that_was_put_into_g_at_startup(app, db, engine):
    def grant(number):
        flask.g.buffer.append(number)
        if len(flask.g.buffer) == 2:
            db.session.add(Credit(number=sum(flask.g.buffer)))
            db.session.commit()
            flask.g.buffer.clear()

    with app.app_context():
        flask.g.buffer = []
        await handle(grant, [1, 2, 3, 4])
    assert read_numbers(engine) == [3, 7]


# -- an application's tests ------------------------------------------------------------------


@pytest.mark.parametrize(
    "url", ["memory", "sqlite", pytest.param("postgres", marks=pytest.mark.slow)], indirect=True
)
@pytest.mark.parametrize("fixture", ["commit", "flush", "begin_nested"])
@pytest.mark.parametrize("kind", ["recording", "intercepted"])
async def test_a_test_shares_its_rows_with_handlers(app, db, increase, kind, fixture, caplog):
    bus = RecordingBus() if kind == "recording" else EventBus()
    bus.subscribe("credit", lambda: db.session.query(Credit).one())
    bus.subscribe("credit", increase)
    bus.subscribe("credit", lambda: db.session.query(Credit).count())
    with app.app_context():
        credit = Credit(id=1, number=0)
        db.session.add(credit)
        getattr(db.session, fixture)()
        assert credit.number == 0
        async with bus if kind == "recording" else InterceptedBus(bus):
            await bus.publish(RawEvent("credit", 1))
        assert credit.number == 1
    assert not caplog.records


async def test_recorded_calls_take_turns(app):
    running = []

    def grant(number):
        running.append(number)
        time.sleep(0.01)
        assert running == [number]
        running.clear()

    with app.app_context():
        async with RecordingBus(timeout=60) as bus:
            bus.subscribe("credit", grant, concurrency=4)
            bus.subscribe("*", grant)
            await bus.publish_batch([RawEvent("credit", number) for number in range(4)])


@pytest.mark.parametrize("has_own_context", [False, True])
async def test_recorded_calls_overlap_unless_they_share_a_context(app, has_own_context):
    class OwnContext(Middleware):
        async def around_handle(self, delivery, handle):
            with app.app_context():
                await handle(delivery)

    together = threading.Barrier(2, timeout=20)
    middlewares = [OwnContext()] if has_own_context else []
    async with RecordingBus(middlewares=middlewares, timeout=60) as bus:
        bus.subscribe("credit", lambda _: together.wait(), concurrency=2)
        await bus.publish_batch([RawEvent("credit", 1), RawEvent("credit", 2)])


async def test_a_recorded_call_loses_its_turn_at_its_timeout(app):
    released = threading.Event()
    bus = RecordingBus(timeout=600)
    bus.subscribe("credit", lambda: released.wait(60), timeout=0.01)
    bus.subscribe("tidegate-dlq.credit", released.set)
    with app.app_context():
        async with bus:
            await bus.publish(RawEvent("credit", 1))
            await eventually(released.is_set)
            with pytest.raises(TimeoutError, match="exceeded its timeout"):
                await bus.settled()


@pytest.mark.slow
async def test_a_recorded_call_can_wait_for_the_event_that_it_publishes(app):
    released = threading.Event()
    bus = RecordingBus(timeout=0.1)
    bus.subscribe("bonus", released.set)

    @bus.on("credit")
    def grant():
        bus.publish_sync(RawEvent("bonus", 1))
        assert released.wait(20)

    with app.app_context():
        await bus.start()
        await bus.publish(RawEvent("credit", 1))
        await eventually(released.is_set)
        await bus.stop()
    assert not bus.errors


@pytest.mark.slow
async def test_a_recorded_call_can_publish_more_than_a_usual_queue_holds(app):
    numbers = []
    bus = RecordingBus(timeout=60)
    bus.subscribe("bonus", numbers.append)

    @bus.on("credit")
    def grant(count):
        for number in range(count):
            bus.publish_sync(RawEvent("bonus", number))

    with app.app_context():
        async with bus:
            await bus.publish(RawEvent("credit", 1100))
    assert numbers == list(range(1100))
