"""`unclaimed_ttl` deletes only the events that no subscription has matched."""

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.releases import build_release, collect, deploy, until_stopped
from tests.events.outbox.support import by_default_on, item, sql, until_status
from tidegate.events import RawEvent

on_sqlite = by_default_on("sqlite")
SOON = {"unclaimed_ttl": 0.2, "cleanup_interval": 0.05}


async def test_an_absent_handler_gets_every_event_after_a_requeue(url, caplog):
    await deploy(url, "=mail", "=ship")
    async with build_release(url, "=ship", **SOON) as web:
        for first in 0, 250:  # the second batch comes after the first has expired
            await web.publish_batch(map(item, range(first, first + 250)), key="k")
            await until_status(web, dead=first + 250, backlog=0)
        [letter] = await web.admin.records("dead", limit=1)
    assert (letter.handler, letter.key) == ("mail", "k")
    assert "No process has run handler mail" in caplog.text
    async with build_release(url, "=mail", "=ship") as bus:
        await bus.dlq.requeue()
        await until_status(bus, dead=0, backlog=0)
    assert bus.calls == {"=mail": list(range(500)), "=ship": []}


async def test_only_an_event_that_no_subscription_matched_is_deleted(url, caplog):
    await deploy(url, "=mail")
    async with make_bus(url, "*") as web:
        await web.publish(item("queued"))
        [handler] = (await until_status(web, queued=1)).handlers
        assert await web.admin.forget(handler.id)
        await web.publish_batch([item("later"), RawEvent("other", "unwanted")])
        await until_status(web, unclaimed=3)
    async with make_bus(url, **SOON) as web:
        await until_status(web, dead=2, unclaimed=0)
    assert "Deleted 1 events that no handler claimed" in caplog.text
    async with build_release(url, "=mail") as bus:
        await bus.dlq.requeue()
        await until_status(bus, dead=0, backlog=0)
    assert sorted(bus.calls["=mail"]) == ["later", "queued"]


@on_sqlite
@pytest.mark.parametrize("has_row", [True, False])
async def test_an_unclaimed_event_of_an_ended_handler_is_kept(url, has_row):
    await deploy(url, "=mail")
    await sql(url, "UPDATE tidegate_outbox_handler SET state = 'ended'")
    async with make_bus(url) as web:
        await web.publish(item(1))
        await until_status(web, unclaimed=1)
    if has_row:
        await sql(url, "UPDATE tidegate_outbox_job SET last_error = NULL")
        # So the row is due for deletion before the job expires.
        await sql(url, "UPDATE tidegate_outbox_handler SET seen_at = '2020-01-01 00:00:00'")
    else:
        await sql(url, "DELETE FROM tidegate_outbox_handler WHERE name = 'mail'")
    async with make_bus(url, **SOON | {"unclaimed_ttl": 2}) as web:
        await until_status(web, dead=1, unclaimed=0, handlers=[])


@on_sqlite
async def test_a_job_that_a_successor_has_had_becomes_no_dead_letter(url):
    await deploy(url, "=old", "=new", "=absent")
    async with build_release(url, "=new") as bus:
        await collect(bus)
    await until_stopped(url)
    ids = dict(await sql(url, "SELECT name, id FROM tidegate_outbox_handler"))
    guess = f"state = 'replaced', successors = '{ids['new']}'"  # as by an earlier release
    await sql(url, f"UPDATE tidegate_outbox_handler SET {guess} WHERE name = 'old'")
    async with make_bus(url, **SOON) as web:
        await until_status(web, lambda status: status.handlers[-1].state == "ended")
        await sql(url, "UPDATE tidegate_outbox_handler SET seen_at = '2020-01-01 00:00:00.000000'")
        for dead in 2, 4:  # two cleanups, so one of them has seen all of that
            await web.publish(item(dead))
            await until_status(web, dead=dead + 1, backlog=0)
        await until_status(web, unclaimed=1)
        assert await web.admin.forget(ids["old"])
        await until_status(web, unclaimed=0)
