"""Handlers with an explicit name, written "=NAME" here, and an operator's choice of successor."""

import asyncio

import pytest
from typer.testing import CliRunner

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.releases import (
    build_release,
    collect,
    deploy,
    leave_jobs,
    until_stopped,
)
from tests.events.outbox.support import by_default_on, item, sql, until_status
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.cli.commands.outbox import outbox
from tidegate.errors import InvalidConfig
from tidegate.events import RawEvent

on_sqlite = by_default_on("sqlite")
on_postgres = by_default_on("postgresql")


async def list_handlers(url):
    async with make_bus(url, relay=False) as bus:
        return {handler.name: handler for handler in (await bus.admin.status()).handlers}


async def hand_over(url, old, new):
    """Run the command for two names, or unknown ids, and return whether it has succeeded."""
    ids = {name: handler.id for name, handler in (await list_handlers(url)).items()}
    arguments = ["forget", ids.get(old, old), "--successor", ids.get(new, new), "--url", url]
    result = await asyncio.to_thread(CliRunner().invoke, outbox, arguments)
    return result.exit_code == 0


@pytest.mark.parametrize(
    ("name", "error"), [("", ValueError), (" ", ValueError), ("a\0", ValueError), (7, TypeError)]
)
def test_an_invalid_name_is_refused(name, error):
    with pytest.raises(error, match="name must be"):
        EventBus().on("item", name=name)(lambda: None)


@pytest.mark.parametrize(("first", "second"), [("a.f", "a.f"), ("a.f", None), (None, "a.f")])
async def test_an_explicit_name_cannot_be_repeated(first, second):
    def handler():
        pass

    handler.__module__, handler.__qualname__ = "a", "f"
    bus = EventBus()
    subscription = bus.subscribe("item", handler, name=first)
    with pytest.raises(InvalidConfig, match="its own name"):
        bus.subscribe("item", handler, name=second)
    bus.subscribe("other", handler, name=second)
    bus.subscribe("item", handler, name=second, group="other")
    await subscription.unsubscribe()
    bus.subscribe("item", handler, name=second)
    for _ in range(2):  # without explicit names, repeats are numbered
        bus.subscribe("third", handler)
    assert len(bus.subscriptions) == 5


async def test_a_function_that_keeps_its_name_is_the_same_subscription(url, caplog):
    await leave_jobs(url, "a.mail", "a.ship")
    assert await deploy(url, "=a.mail", "=a.ship") == {"=a.mail": ["a.mail"], "=a.ship": ["a.ship"]}
    assert await deploy(url, "a.mail", "a.ship") == {"a.mail": [], "a.ship": []}  # a rollback
    assert list(await list_handlers(url)) == ["a.mail", "a.ship"]
    assert "forget" not in caplog.text


@on_sqlite
async def test_a_name_is_the_key_of_deduplicate(url):
    seen = []
    for function, name in ("old", None), ("new", "tests.events.outbox.durable.old"):
        bus = make_bus(url)
        calls = record(bus, function, deduplicate=True)
        if name is not None:
            (subscription,) = bus.subscriptions
            await subscription.unsubscribe()
            bus.subscribe("item", subscription.handler, deduplicate=True, name=name)
        async with bus:
            await bus.publish(item(function), id="same")
            await until_status(bus, backlog=0)
        seen += calls
    assert seen == ["old"]


async def test_naming_two_handlers_at_once_mixes_no_jobs(url, caplog):
    await leave_jobs(url, "a.mail", "a.ship")
    assert await deploy(url, "=receipts", "=shipping") == {"=receipts": [], "=shipping": []}
    handlers = await list_handlers(url)
    assert f"forget {handlers['a.mail'].id} --successor {handlers['receipts'].id}" in caplog.text
    for _ in range(2):
        assert await hand_over(url, "a.mail", "receipts")
        assert await hand_over(url, "a.ship", "shipping")
    received = await deploy(url, "=receipts", "=shipping")
    assert received == {"=receipts": ["a.mail"], "=shipping": ["a.ship"]}
    assert [handler.jobs for handler in (await list_handlers(url)).values()] == [0, 0, 0, 0]


@on_sqlite
async def test_a_name_stays_explicit_after_unclaimed_ttl(url):
    async def has_cleaned_up():
        return not await sql(url, "SELECT id FROM tidegate_outbox_handler WHERE name = 'a.idle'")

    await leave_jobs(url, "=receipts")
    async with build_release(url, "a.idle", pattern="other", route="other"):
        pass
    await until_stopped(url)
    await sql(url, "UPDATE tidegate_outbox_handler SET state = 'ended' WHERE name = 'a.idle'")
    await sql(url, "UPDATE tidegate_outbox_handler SET seen_at = '2000-01-01 00:00:00.000000'")
    async with make_bus(url, cleanup_interval=0.05):
        await until(has_cleaned_up)
    assert await deploy(url, "stats.count") == {"stats.count": []}
    assert (await list_handlers(url))["receipts"].state == "active"


@on_sqlite
async def test_a_name_that_becomes_explicit_is_recorded_at_once(url):
    await leave_jobs(url, "a.mail")
    async with build_release(url, "=a.mail", failing=["=a.mail"]) as bus:
        await until_status(bus, dead=1)
    await until_stopped(url)
    await deploy(url, "b.mail")  # it would be refused beside an unnamed a.mail
    assert (await list_handlers(url))["a.mail"].state == "active"


@pytest.mark.parametrize("is_requeued_first", [False, True])
async def test_dead_letters_reach_only_the_chosen_successor(url, is_requeued_first):
    async with build_release(url, "mail.on_paid", failing=["mail.on_paid"]) as old:
        await old.publish(item("order"), key="k")
        await until_status(old, dead=1, backlog=0)
    await until_stopped(url)
    async with build_release(url, "=receipts", "=audit") as bus:
        await collect(bus)
        if is_requeued_first:
            await bus.admin.requeue()
            await until_status(bus, pending=0, queued=2)
        assert await hand_over(url, "mail.on_paid", "receipts")
        await bus.admin.requeue()
        await until_status(bus, dead=0, backlog=0, unclaimed=0)
    assert bus.calls == {"=receipts": ["end", "order"], "=audit": ["end"]}


async def queue_job(url, data):
    async with make_bus(url) as relay:
        await relay.publish(item(data), key="k")
        await until_status(relay, pending=0)


async def test_a_successor_gets_the_jobs_from_while_it_had_ended(url):
    await deploy(url, "=old")
    await deploy(url, "=new")
    async with make_bus(url, relay=False) as bus:
        assert await bus.admin.forget((await list_handlers(url))["new"].id)
        await queue_job(url, "missed")
        assert [job.last_error for job in await bus.admin.records("queued")] == [None, None]
    assert await deploy(url, "=new") == {"=new": []}
    assert await hand_over(url, "old", "new")
    assert (await list_handlers(url))["old"].jobs == 0
    assert await deploy(url, "=new") == {"=new": ["missed"]}


@on_sqlite
@pytest.mark.parametrize("last_error", ["NULL", "'OSError: failed'"], ids=["0.9.0", "failed"])
async def test_a_job_that_the_successor_may_lack_is_kept(url, last_error, caplog):
    await deploy(url, "=old")
    await deploy(url, "=new")
    await sql(url, f"UPDATE tidegate_outbox_job SET last_error = {last_error}")
    assert await deploy(url, "=new") == {"=new": []}
    assert await hand_over(url, "old", "new")
    old = (await list_handlers(url))["old"]
    assert old.jobs == 1
    assert "1 of the jobs of old stay unclaimed" in caplog.text
    assert await deploy(url, "=new") == {"=new": []}
    async with make_bus(url, relay=False) as bus:
        assert await bus.admin.forget(old.id)
        await until_status(bus, unclaimed=0)


@on_postgres
async def test_a_narrower_successor_gets_only_its_own_types(url):
    async with build_release(url, "=old", failing=["=old"], pattern="it*", route="*") as old:
        await old.publish_batch([item("own"), RawEvent("its", "other"), RawEvent("its", "letter")])
        await until_status(old, dead=3, backlog=0)
    await until_stopped(url)
    async with make_bus(url, "*") as relay:
        await relay.admin.requeue([row.id for row in await relay.admin.records("dead")][:2])
        await until_status(relay, queued=2)
    async with build_release(url, "=new", route="*") as bus:
        await collect(bus)
        assert await hand_over(url, "old", "new")
        await bus.admin.requeue()
        await until_status(bus, dead=0, backlog=0, unclaimed=2)
    assert bus.calls == {"=new": ["end", "own"]}


async def test_a_long_backlog_is_handed_over_in_order(url):
    await deploy(url, "=old")
    async with make_bus(url) as relay:
        await relay.publish_batch(map(item, range(450)), key="k")
        await until_status(relay, queued=450)
    await deploy(url, "=new")
    assert await hand_over(url, "old", "new")
    async with build_release(url, "=new") as bus:
        await until_status(bus, backlog=0, unclaimed=0)
    assert bus.calls["=new"] == list(range(450))


@on_sqlite
async def test_an_unsuitable_successor_changes_nothing(url):
    await deploy(url, "=older")
    await leave_jobs(url, "=old")
    await deploy(url, "=new", "=ended")
    async with build_release(url, "=unrelated", pattern="other", route="*") as bus:
        assert await bus.admin.forget((await list_handlers(url))["ended"].id)
    await until_stopped(url)
    before = await list_handlers(url)
    for successor in ("old", "older", "ended", "unrelated", "@unknown", ""):
        assert not await hand_over(url, "old", successor), successor
    assert not await hand_over(url, "@unknown", "new")
    assert await list_handlers(url) == before
    async with build_release(url, "=old") as bus:
        await collect(bus)
        assert not await hand_over(url, "old", "new")
        assert (await list_handlers(url))["old"].state == "active"


@on_sqlite
async def test_the_mark_of_a_name_is_renewed_with_its_subscription(url):
    await deploy(url, "=receipts")
    await sql(url, "UPDATE tidegate_outbox_handler SET seen_at = '2020-01-01 00:00:00'")
    await deploy(url, "=receipts")
    stale = "SELECT id FROM tidegate_outbox_handler WHERE seen_at < '2021-01-01'"
    assert len(await sql(url, stale)) == 1  # the row that serves as a lock


@on_sqlite
async def test_a_hand_over_keeps_the_jobs_that_an_earlier_release_may_have_copied(url, caplog):
    await deploy(url, "=old")
    for data in "copied", "waiting":
        await queue_job(url, data)
    first = "(SELECT min(id) FROM tidegate_outbox_job)"
    await sql(url, f"UPDATE tidegate_outbox_handler SET last_job = {first} WHERE name = 'old'")
    await deploy(url, "=new")
    assert await hand_over(url, "old", "new")
    assert await deploy(url, "=new") == {"=new": ["waiting"]}
    assert "1 of the jobs of old stay unclaimed" in caplog.text
