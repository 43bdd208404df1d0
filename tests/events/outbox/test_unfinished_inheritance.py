"""An operator names a successor while a worker has copied only a part of the backlog."""

import asyncio

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.releases import build_release, deploy
from tests.events.outbox.support import item, postgres_only, sql, until_status
from tidegate.cli.app import run

pytestmark = postgres_only
JOBS = 250


@pytest.fixture
async def ids(url):
    """Interrupts the copy from a.ship to b.ship after one chunk, and returns the ids by name."""
    await deploy(url, "a.ship")
    async with make_bus(url) as relay:
        await relay.publish_batch(map(item, range(JOBS)))
        await until_status(relay, queued=JOBS)
        await sql(
            url, "ALTER TABLE tidegate_outbox_job ADD CONSTRAINT pause CHECK (id < 240) NOT VALID"
        )
        async with build_release(url, "b.ship"):
            status = await until_status(relay, lambda status: status.queued > JOBS)
        await sql(url, "ALTER TABLE tidegate_outbox_job DROP CONSTRAINT pause")
    return {handler.name: handler.id for handler in status.handlers}


async def test_a_hand_over_is_refused_until_the_copy_has_ended(url, ids, capfd):
    command = ["outbox", "forget", ids["a.ship"], "--successor", ids["b.ship"], "--url", url]
    assert await asyncio.to_thread(run, command) == 1
    assert "still copying the jobs of a.ship" in capfd.readouterr().err
    async with make_bus(url, relay=False) as operator:
        assert not await operator.admin.forget(ids["a.ship"], successor=ids["b.ship"])
    async with build_release(url, "b.ship") as bus:
        await until_status(bus, backlog=0)
        assert await asyncio.to_thread(run, command) == 0
        await until_status(bus, backlog=0, unclaimed=0)
    assert sorted(bus.calls["b.ship"]) == list(range(JOBS))


async def test_a_copy_that_no_worker_will_continue_is_no_obstacle(url, ids):
    async with build_release(url, "=shipping", group="shipping") as bus:
        status = await until_status(bus, lambda status: len(status.handlers) == 3)
        assert await bus.admin.forget(ids["a.ship"], successor=status.handlers[-1].id)
        assert await bus.admin.forget(ids["b.ship"])
        await until_status(bus, backlog=0)
    assert sorted(bus.calls["=shipping"]) == list(range(JOBS))
