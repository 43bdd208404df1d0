"""What ``tidegate outbox status`` says about waiting rows, and when it advises a worker."""

import asyncio

import pytest
import sqlalchemy as sa

from tests.events.outbox.support import make_bus, until_status
from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.cli.app import run
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade


@pytest.fixture
async def url(tmp_path):
    url = f"sqlite:///{tmp_path}/app.db"
    await upgrade(url)
    return url


def build_bus(url):
    events = {
        "database": {"url": url},
        "transports": {"outbox": {"enabled": True}},
        "routing": [{"pattern": "*", "transports": ["outbox", "memory"]}],
    }
    return EventBus.from_config({"events": events})


def begin(url):
    return sa.create_engine(url, poolclass=sa.NullPool).begin()


async def advises_worker(url, capfd):
    assert await asyncio.to_thread(run, ["outbox", "status", "--url", url]) == 0
    return "tidegate worker" in capfd.readouterr().out


async def test_a_handler_that_never_started_needs_a_worker(url, capfd):
    assert not await advises_worker(url, capfd)
    with begin(url) as tx:
        build_bus(url).publish_sync(RawEvent("status.paid", {}), tx=tx)
    assert await advises_worker(url, capfd)


async def test_rows_for_another_target_need_no_worker(url, capfd):
    with begin(url) as tx:
        make_bus(url).publish_sync(RawEvent("status.paid", {}), tx=tx)
    assert not await advises_worker(url, capfd)


async def test_a_stopped_handler_needs_a_worker_beside_a_running_handler(url, capfd):
    handled = []

    async def send_receipt(event):
        handled.append(event)

    async def ship(event):
        handled.append(event)

    stopped = build_bus(url)
    stopped.subscribe("status.paid", send_receipt, group="receipts")
    running = build_bus(url)
    running.subscribe("status.paid", ship, group="shipping")
    async with running:
        async with stopped:
            await running.publish(RawEvent("status.paid", {}))
            await eventually(lambda: len(handled) == 2)
            assert not await advises_worker(url, capfd)
        assert not await advises_worker(url, capfd)
        await running.publish(RawEvent("status.paid", {}))
        await eventually(lambda: len(handled) == 3)
        assert await advises_worker(url, capfd)


async def test_a_dead_row_needs_no_worker(url, capfd):
    with begin(url) as tx:
        build_bus(url).publish_sync(RawEvent("status.paid", {}), tx=tx)
        tx.exec_driver_sql("UPDATE tidegate_outbox SET status = 'dead'")
    assert not await advises_worker(url, capfd)


async def test_a_row_for_a_running_handler_needs_no_worker(url, capfd):
    def add_delayed_row():
        with begin(url) as tx:
            build_bus(url).publish_sync(RawEvent("status.paid", {}), tx=tx)
            tx.exec_driver_sql(
                "UPDATE tidegate_outbox SET status = 'delayed', due_at = '2999-01-01 00:00:00'"
            )

    handled = []
    bus = build_bus(url)
    bus.subscribe("status.paid", handled.append, group="receipts")
    async with bus:
        await bus.publish(RawEvent("status.paid", {}))
        await eventually(lambda: handled)
        await asyncio.to_thread(add_delayed_row)
        assert not await advises_worker(url, capfd)


async def test_an_unclaimed_event_needs_a_worker_unless_a_handler_runs(url, capfd):
    handled = []
    bus = build_bus(url)
    bus.subscribe("status.joined", handled.append, group="welcome")
    async with bus:
        await bus.publish(RawEvent("status.paid", {}))
        await bus.publish(RawEvent("status.joined", {}))
        await eventually(lambda: handled)
        assert not await advises_worker(url, capfd)
    assert await advises_worker(url, capfd)


async def test_no_backlog_mentions_the_rows_that_remain(url, capfd):
    assert await asyncio.to_thread(run, ["outbox", "status", "--url", url]) == 0
    assert "no delayed, dead or unclaimed rows" in capfd.readouterr().out
    async with build_bus(url) as bus:
        await bus.publish(RawEvent("status.paid", {}))
        await until_status(bus.transports["outbox"], unclaimed=1)
    with begin(url) as tx:
        for status in "delayed", "dead":
            build_bus(url).publish_sync(RawEvent("status.paid", {}), tx=tx)
            tx.exec_driver_sql(
                "UPDATE tidegate_outbox SET status = ? WHERE status = 'pending'", (status,)
            )
    assert await asyncio.to_thread(run, ["outbox", "status", "--url", url]) == 0
    assert "these rows remain: 1 delayed, 1 dead, 1 unclaimed." in capfd.readouterr().out
