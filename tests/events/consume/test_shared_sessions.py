"""The rollback after one call never silently discards what a concurrent call then commits."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from queue import SimpleQueue

import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tidegate import EventBus
from tidegate.errors import Permanent
from tidegate.events import Middleware, RawEvent, Retry

REFUSAL = "rolled back for another call"


class Base(orm.DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "account"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    balance: orm.Mapped[int]


@pytest.fixture
def engine(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/bank.db")
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Account).values(id=1, balance=0))
    yield engine
    engine.dispose()


@pytest.fixture
def db(engine):
    with orm.Session(engine, expire_on_commit=False) as db:
        db.info["account"] = db.get(Account, 1)
        db.commit()
        yield db


async def play(db, *steps):
    """Run each ``(call, step)`` in turn, in concurrent calls, and return the calls' errors.

    A call starts at its first step. It ends at `fail`, at `end` or at an error.
    """
    loop = asyncio.get_running_loop()
    errors, inboxes, done = {}, {}, asyncio.Queue()

    def handle(name):
        while (step := inboxes[name].get(timeout=30)) is not end:
            step(db)
            loop.call_soon_threadsafe(done.put_nowait, None)

    class ReportSuccess(Middleware):
        async def around_handle(self, delivery, handle):
            await handle(delivery)
            done.put_nowait(None)

    bus = EventBus(
        error_sink=lambda error, _: done.put_nowait(error), middlewares=[ReportSuccess()]
    )
    for name in {name for name, _ in steps}:
        bus.subscribe(name, handle, name=name, retry=Retry(attempts=1))
    async with bus, asyncio.timeout(30):
        for name, step in steps:
            if name in errors:
                continue
            if name not in inboxes:
                inboxes[name] = SimpleQueue()
                await bus.publish(RawEvent(name, name))
            inboxes[name].put(step)
            if error := await done.get():
                errors[name] = str(error).rpartition(": ")[2]
    return errors


def read_balances(engine):
    with engine.connect() as connection:
        return connection.scalars(sa.select(Account.balance).order_by(Account.id)).all()


def start(_):
    pass


def end(_):
    pass


def fail(_):
    raise ConnectionError("down")


def read(db):
    db.scalar(sa.select(sa.func.count(Account.id)))


def change(db):
    db.info["account"].balance = 100


def assign_same(db):
    db.info["account"].balance = 0


def delete(db):
    db.delete(db.info["account"])


def add(db):
    db.add(Account(balance=5))


def update(db):
    db.execute(sa.update(Account.__table__).values(balance=100))


def flush(db):
    db.flush()


def commit(db):
    db.commit()


def commit_and_ignore_errors(db):
    with suppress(Permanent):
        db.commit()


def in_thread(step):
    def call_in_thread(db):
        with ThreadPoolExecutor(1) as pool:
            pool.submit(step, db).result()

    return call_in_thread


@pytest.mark.parametrize("write", [change, delete, in_thread(add), in_thread(update)])
@pytest.mark.parametrize("meanwhile", [start, flush])
async def test_a_commit_fails_after_a_loss(db, engine, write, meanwhile):
    steps = ("a", read), ("b", write), ("a", meanwhile), ("a", fail), ("b", add), ("b", commit)
    errors = await play(db, *steps, ("b", end), ("c", commit), ("c", end))
    assert REFUSAL in errors["b"]
    assert "c" not in errors
    assert read_balances(engine) == [0]


async def test_a_caught_error_still_fails_the_call(db):
    steps = ("a", read), ("b", change), ("a", fail), ("b", commit_and_ignore_errors), ("b", end)
    assert REFUSAL in (await play(db, *steps))["b"]


async def test_a_change_during_the_rollback_is_noticed(db, engine):
    sa.event.listen(engine, "rollback", lambda _: change(db), once=True)
    steps = ("a", read), ("b", start), ("a", fail), ("b", commit), ("b", end)
    assert REFUSAL in (await play(db, *steps))["b"]


async def test_a_shared_connection_fails_the_call_and_stays_usable(engine):
    steps = ("a", read), ("b", in_thread(update)), ("a", fail), ("b", read), ("b", commit)
    with engine.connect() as connection:
        errors = await play(
            connection, *steps, ("b", end), ("c", update), ("c", commit), ("c", end)
        )
    assert REFUSAL in errors["b"]
    assert read_balances(engine) == [100]


@pytest.mark.parametrize(
    ("writes", "saved"), [([add], [0, 5]), ([update], [100]), ([change, flush], [100])]
)
async def test_a_write_that_names_its_call_is_saved(db, engine, writes, saved):
    steps = ("a", read), *(("b", write) for write in writes), ("a", fail), ("b", commit)
    assert await play(db, *steps, ("b", end)) == {"a": "down"}
    assert read_balances(engine) == saved


@pytest.mark.parametrize("turn", [read, in_thread(read), assign_same, add, update])
async def test_calls_may_take_turns(db, engine, turn):
    earlier = ("a", change), ("a", flush), ("a", lambda db: db.rollback()), ("a", read)
    steps = ("b", start), *earlier, ("a", lambda db: db.refresh(db.info["account"])), ("a", turn)
    errors = await play(db, *steps, ("a", fail), ("b", add), ("b", commit), ("b", end))
    assert errors == {"a": "down"}
    assert read_balances(engine) == [0, 5]


async def test_a_failed_flush_does_not_hide_the_loss_of_a_change(db):
    def add_invalid(db):
        db.add(Account(balance=None))

    steps = ("a", add_invalid), ("b", change), ("a", commit)
    assert REFUSAL in (await play(db, *steps, ("b", commit)))["b"]


async def test_a_scoped_session_is_not_shared(engine):
    loaded = threading.local()

    def change_own(db):
        loaded.account = db.get(Account, 1)
        loaded.account.balance += 1

    steps = ("a", change_own), ("b", change_own), ("a", fail), ("b", commit), ("b", end)
    assert await play(orm.scoped_session(orm.sessionmaker(engine)), *steps) == {"a": "down"}
    assert read_balances(engine) == [1]


async def test_a_refused_commit_does_not_fail_newer_calls(db):
    steps = ("b", start), ("a", change), ("a", fail), ("c", start), ("b", change), ("b", commit)
    errors = await play(db, *steps, ("c", add), ("c", commit), ("c", end))
    assert errors.keys() == {"a", "b"}
