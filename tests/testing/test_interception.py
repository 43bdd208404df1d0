"""An application's own bus in a test."""

import asyncio
import contextvars
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from fastapi.testclient import TestClient
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, sessionmaker

from tests.events.support import UserCreated
from tidegate import EventBus, Live
from tidegate.errors import (
    BusNotStarted,
    EventBusError,
    InboxRetentionTooShort,
    InvalidConfig,
    TxBackgroundConflict,
    TxRequired,
)
from tidegate.events import Envelope, Permanent, RawEvent, Retry, SendResult
from tidegate.testing import InterceptedBus

pytestmark = pytest.mark.slow

INSERT = sa.text("INSERT INTO bill VALUES (:number)")


@pytest.fixture
def bus(tmp_path):
    events = {
        "database": {"url": f"sqlite:///{tmp_path}/production.db"},
        "redis": {"url": "redis://unused.invalid"},
        "inbox": {"mode": "transactional"},
        "transports": {"outbox": {"enabled": True}, "redis_stream": {"enabled": True}},
        "routing": [
            {"pattern": "order.*", "transports": ["outbox", "memory"]},
            {"pattern": "stock.*", "transports": ["outbox", "redis_stream"]},
        ],
    }
    yield EventBus.from_config({"events": events})
    assert not (tmp_path / "production.db").exists()


def paid(number):
    return RawEvent("order.paid", number)


async def publish(bus, *events, **options):
    async with InterceptedBus(bus, **options):
        for event in events:
            await bus.publish(event)


async def test_every_way_to_publish_is_handled_at_the_end_and_the_bus_is_restored(bus):
    seen = []
    bus.subscribe("order.paid", seen.append)
    bus.subscribe("order.paid", lambda number: bus.publish_sync(UserCreated(str(number))))
    bus.subscribe(UserCreated, lambda: None)
    async with InterceptedBus(bus) as intercepted:
        assert await bus.publish(paid(1), tx=object()) == [SendResult("outbox", accepted=True)]
        assert await bus.publish(paid(2), background=True) == []
        await bus.publish_batch([paid(3)], deliver_at=datetime.now(UTC) + timedelta(days=1))
        await asyncio.to_thread(bus.publish_sync, paid(4))
        assert seen == []
    assert seen == intercepted.events("order.paid") == [1, 2, 3, 4]
    assert intercepted.events(UserCreated) == [UserCreated(number) for number in "1234"]
    with pytest.raises(BusNotStarted):
        await bus.publish(paid(5))


async def test_what_production_rejects_is_rejected(bus):
    async with InterceptedBus(bus) as intercepted:
        with pytest.raises(TxRequired):
            await bus.publish_batch([paid(1), UserCreated("no outbox")], tx=object())
        with pytest.raises(TxBackgroundConflict):
            await bus.publish(paid(1), tx=object(), background=True)
        with pytest.raises(RuntimeError, match="await bus"):
            bus.publish_sync(paid(1))
        with pytest.raises(TxRequired, match="event loop"):
            bus.publish_sync(paid(1), tx=async_sessionmaker()())
    assert intercepted.published == []
    bus.subscribe("order.paid", print, deduplicate=True, retry=Retry(attempts=None))
    with pytest.raises(InboxRetentionTooShort):
        await publish(bus)
    assert "publish" not in vars(bus)


async def test_a_wrong_use_is_explained(bus):
    with pytest.raises(RuntimeError, match="async with"), InterceptedBus(bus):
        pass
    with pytest.raises(TypeError, match="EventBus"):
        InterceptedBus(lambda: bus)


@pytest.mark.parametrize(
    ("event_type", "retry", "error", "attempts"),
    [
        ("order.paid", None, KeyError, 10),
        ("stock.low", None, KeyError, 10),
        ("order.paid", Retry(attempts=3, base=3600), KeyError, 3),
        ("order.paid", Retry(attempts=None), KeyError, 100),
        ("order.paid", Retry(), Permanent, 1),
    ],
)
async def test_the_last_failure_is_raised(bus, event_type, retry, error, attempts):
    letters = []

    @bus.on(event_type, group="g", retry=retry)
    async def fail():
        raise error("no")

    @bus.on("tidegate-dlq.*", group="alerts")
    async def alert(envelope: Envelope):
        letters.append(envelope.headers["tidegate.attempts"])
        raise OSError("later")

    with pytest.raises(error) as caught:
        await publish(bus, RawEvent(event_type, 1))
    assert set(letters) == {str(attempts)}
    assert caught.value.__notes__ == ["Another call failed with OSError: later"]


async def test_a_failure_that_a_retry_repairs_passes(bus):
    numbers = [1, 0]
    bus.subscribe("order.paid", lambda: 1 / numbers.pop(), retry=Retry())
    await publish(bus, paid(1))
    assert numbers == []


def test_the_tests_own_error_comes_first(bus):
    def fail_a_test():
        with InterceptedBus(bus):
            bus.publish_sync(paid(0))
            raise KeyError

    bus.subscribe("order.paid", lambda number: 1 / number)
    with pytest.raises(KeyError):
        fail_a_test()


def test_the_inbox_applies_where_it_does_in_production(bus):
    plain, deduplicated, worker = [], [], []
    bus.subscribe("order.paid", plain.append, group="a")
    bus.subscribe("order.paid", deduplicated.append, group="b", deduplicate=True)
    bus.subscribe("stock.low", worker.append, group="c")
    with InterceptedBus(bus):
        for event in [paid(1), RawEvent("stock.low", 1)] * 2:
            bus.publish_sync(event, id="same")
    assert (plain, deduplicated, worker) == ([1, 1], [1], [1])


@pytest.mark.parametrize("kind", ["async", "plain"])
async def test_tx_commits_or_rolls_back_in_the_tests_database(bus, kind, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/test.db", poolclass=sa.NullPool)
    async_engine = create_async_engine(
        f"sqlite+aiosqlite:///{tmp_path}/test.db", poolclass=sa.NullPool
    )
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE bill (number)")

    def bill(number, tx):
        tx.execute(INSERT, {"number": number})
        if number == "commits":
            tx.commit()
        elif number == "fails":
            raise KeyError

    async def bill_async(number, tx):
        await tx.run_sync(lambda session: bill(number, session))

    factories = {"async": async_sessionmaker(async_engine), "plain": sessionmaker(engine)}
    factory = factories.pop(kind)
    bus.subscribe("order.paid", bill_async if kind == "async" else bill, group="billing")
    await publish(bus, paid(7), session_factory=factory)
    with pytest.raises(KeyError):
        await publish(bus, paid("fails"), session_factory=factory)
    with pytest.raises(EventBusError, match="must not commit"):
        await publish(bus, paid("commits"), session_factory=factory)
    for unsuitable in None, *factories.values():
        with pytest.raises(InvalidConfig, match=f"session_factory={type(factory).__name__}"):
            await publish(bus, paid(8), session_factory=unsuitable)
    with engine.connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM bill").all() == [(7,)]


@pytest.mark.parametrize("fault", ["hang", "cycle"])
async def test_handlers_that_never_finish_time_out(bus, fault):
    @bus.on("order.paid")
    async def handler():
        await (asyncio.Event().wait() if fault == "hang" else bus.publish(paid(1)))

    with pytest.raises(TimeoutError, match="did not finish"):
        await publish(bus, paid(1), timeout=0.05)


async def test_each_call_has_its_own_context(bus):
    tenant = contextvars.ContextVar("tenant", default=None)
    seen = []

    @bus.on("order.paid")
    async def handler(number):
        seen.append(tenant.get())
        tenant.set(number)

    await publish(bus, paid(1), paid(2))
    assert (seen, tenant.get()) == ([None, None], None)


def test_a_lifespan_subscribes_and_its_handlers_run_before_it_ends(bus):
    steps = []

    @asynccontextmanager
    async def lifespan(_):
        async with bus, asyncio.timeout(20):
            await bus.subscribe("order.paid", steps.append).ready()
            yield
        steps.append("closed")

    app = FastAPI(lifespan=lifespan)
    app.post("/pay")(lambda: len(bus.publish_sync(paid(7))))
    with InterceptedBus(bus), TestClient(app) as client:
        client.post("/pay")
    assert steps == [7, "closed"]


def test_the_bus_of_live(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db", poolclass=sa.NullPool)
    live = Live(engine, routes=[{"pattern": "order.*", "transports": ["outbox", "memory"]}])
    live.bus.subscribe("order.paid", lambda number: 1 / number)
    with pytest.raises(ZeroDivisionError), InterceptedBus(live.bus), engine.begin() as tx:
        live.bus.publish_sync(paid(0), tx=tx)


@pytest.mark.slow
def test_successive_lifespans_of_live_on_postgresql(postgres_url):
    class Base(DeclarativeBase):
        pass

    class Order(Base):
        __tablename__ = "orders"
        id = sa.Column(sa.Integer, primary_key=True)

    engine = sa.create_engine(postgres_url.replace("ql:", "ql+psycopg:", 1), poolclass=sa.NullPool)
    live = Live(engine, routes=[{"pattern": "order.*", "transports": ["outbox", "memory"]}])
    live.watch(Order, channel="orders")
    app = FastAPI()
    live.channels(app, "/live")(lambda: ["orders"])
    Base.metadata.create_all(engine)
    handled = []
    live.bus.subscribe("order.paid", handled.append)
    for number in 1, 2:
        with InterceptedBus(live.bus), TestClient(app), engine.begin() as tx:
            live.bus.publish_sync(paid(number), tx=tx)
    assert handled == [1, 2]
