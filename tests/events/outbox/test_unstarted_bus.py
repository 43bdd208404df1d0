"""Which buses can publish in a transaction before their start."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.events.outbox.durable import record
from tests.events.outbox.support import ASYNC_DRIVERS, Sink, item, sqlite_only, with_driver
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.errors import BusNotStarted, BusStopped, TxBackgroundConflict, TxRequired
from tidegate.events.transports import OutboxTransport


@pytest.fixture
async def session(url):
    engine = create_async_engine(with_driver(url, ASYNC_DRIVERS), poolclass=sa.NullPool)
    async with AsyncSession(engine) as session:
        yield session


@pytest.fixture(params=["publish", "publish_batch"])
def publish(request):
    if request.param == "publish":
        return lambda bus, **options: bus.publish(item(1), **options)
    return lambda bus, **options: bus.publish_batch([item(1)], **options)


async def test_without_a_relay_the_committed_events_reach_a_worker(url, session):
    web = EventBus.durable(url, relay=False)
    await web.publish(item("rolled back"), tx=session, key="k")
    await session.rollback()
    await web.publish(item(1), tx=session, key="k")
    await web.publish_batch([item(2), item(3)], tx=session, key="k")
    await session.commit()
    worker = EventBus.durable(url)
    seen = record(worker)
    async with worker:
        await until(lambda: 3 in seen)
    assert seen == [1, 2, 3]


@sqlite_only
async def test_a_bus_that_relays_is_told_only_to_start(url, session, publish):
    with pytest.raises(BusNotStarted) as raised:
        await publish(EventBus.durable(url), tx=session)
    assert "relay" not in str(raised.value)


@sqlite_only
async def test_a_second_outbox_that_relays_needs_the_start(url, session, publish):
    outboxes = [OutboxTransport(url, relay=False), OutboxTransport(url, name="second")]
    bus = EventBus(transports=outboxes, routes=[{"pattern": "*", "transports": ["second"]}])
    with pytest.raises(BusNotStarted):
        await publish(bus, tx=session)


@sqlite_only
async def test_a_bus_without_an_outbox_needs_the_start(session, publish):
    with pytest.raises(BusNotStarted):
        await publish(EventBus(relay=False), tx=session)


@sqlite_only
@pytest.mark.parametrize("background", [False, True])
async def test_publishing_without_a_transaction_needs_the_start(url, publish, background):
    with pytest.raises(BusNotStarted):
        await publish(EventBus.durable(url, relay=False), background=background)


@sqlite_only
async def test_the_arguments_are_checked_before_the_start(url, session, publish):
    bus = EventBus.durable(url, relay=False)
    with pytest.raises(TxBackgroundConflict):
        await publish(bus, tx=session, background=True)
    with pytest.raises(TxRequired):
        await publish(bus, tx=None)


@sqlite_only
async def test_a_starting_bus_publishes_and_a_stopped_bus_refuses(url, session, publish):
    is_starting = asyncio.Event()
    may_start = asyncio.Event()

    class SlowSink(Sink):
        async def start(self):
            is_starting.set()
            await may_start.wait()

    bus = EventBus.durable(url, relay=False, transports=[SlowSink()])
    starting = asyncio.create_task(bus.start())
    try:
        await asyncio.wait_for(is_starting.wait(), 60)
        assert await publish(bus, tx=session)
        await session.commit()
    finally:
        may_start.set()
        await starting
        await bus.stop()
    with pytest.raises(BusStopped):
        await publish(bus, tx=session)
