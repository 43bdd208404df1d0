"""A named handler whose pattern changes runs each event once, also in a deploy or a rollback."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.releases import build_release, collect, deploy, leave_jobs, until_stopped
from tests.events.outbox.support import by_default_on, item, sql, until_status
from tests.events.transports.durable.support import until
from tidegate.errors import InvalidConfig
from tidegate.events import RawEvent
from tidegate.events.outbox.handlers.registry import Registry

on_sqlite = by_default_on("sqlite")


def build_version(url, calls, *patterns, gate=None):
    async def handler(data):
        if gate is not None:
            await gate.wait()
        calls.append(data)

    bus = make_bus(url, "*")
    for pattern in patterns:
        bus.subscribe(pattern, handler, name="mail")
    return bus


async def until_running(bus, count):
    await until_status(bus, lambda status: sum(row.running for row in status.handlers) == count)


@pytest.mark.parametrize("patterns", [("item", "it*"), ("it*", "item")], ids=["wider", "narrower"])
async def test_a_rolling_deploy_and_its_rollback_keep_a_key_in_order(url, patterns):
    calls = []
    gate = asyncio.Event()
    running = build_version(url, calls, patterns[0], gate=gate)
    await running.start()
    try:
        for step, pattern in enumerate([patterns[1], patterns[0], patterns[1]]):
            first = step * 300
            await until_running(running, 1)
            await running.publish_batch(map(item, range(first, first + 250)), key="k")
            await until_status(running, pending=0)
            old, old_gate = running, gate
            gate = asyncio.Event()
            running = build_version(url, calls, pattern, gate=gate)
            try:
                await running.start()
                await until_running(running, 2)
                await running.publish_batch(map(item, range(first + 250, first + 300)), key="k")
                status = await until_status(running, pending=0)
                assert min(row.jobs for row in status.handlers) == 0
            finally:
                old_gate.set()
                await old.stop(30)
            await until_status(
                running, lambda status: any(row.state == "replaced" for row in status.handlers)
            )
        gate.set()
        await until_status(running, backlog=0, unclaimed=0)
    finally:
        gate.set()
        await running.stop(30)
    assert calls == list(range(900))


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
async def test_an_interrupted_takeover_keeps_a_key_in_order(url, caplog):
    calls = []
    gate = asyncio.Event()
    async with AsyncExitStack() as stack:
        old = await stack.enter_async_context(build_version(url, calls, "item", gate=gate))
        await until_running(old, 1)
        new = await stack.enter_async_context(build_version(url, calls, "it*"))
        await until_running(new, 2)
        await new.publish_batch(map(item, range(450)), key="k")
        await until_status(new, queued=450)
        await sql(
            url,
            "CREATE TRIGGER outage BEFORE INSERT ON tidegate_outbox_job WHEN new.id = 300 "
            "BEGIN SELECT RAISE(ABORT, 'interrupted'); END",
        )
        gate.set()
        await old.stop(30)
        await until(lambda: "The outbox handler queue" in caplog.text)
        await stack.enter_async_context(build_version(url, calls, "item"))
        await until(lambda: 449 in calls)
    assert calls == list(range(450))


async def test_a_takeover_of_several_chunks_keeps_a_key_in_order(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.registry._TAKEOVER_CHUNK", 4)
    calls = []
    async with build_version(url, calls, "item"):
        pass
    async with make_bus(url) as web:
        await web.publish_batch(map(item, range(10)), key="k")
        await until_status(web, queued=10)
    async with build_version(url, calls, "it*") as new:
        await until_status(new, backlog=0, unclaimed=0)
    assert calls == list(range(10))


@pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
async def test_a_takeover_moves_large_jobs_in_several_transactions(url, caplog):
    calls = []
    async with build_version(url, calls, "item"):
        pass
    async with make_bus(url) as web:
        await web.publish_batch([item("x" * 200_000)] * 100, key="k")
        await until_status(web, queued=100)
    await sql(
        url,
        "CREATE TRIGGER outage BEFORE INSERT ON tidegate_outbox_job WHEN new.id = 100 "
        "BEGIN SELECT RAISE(ABORT, 'interrupted'); END",
    )
    async with build_version(url, calls, "it*"):
        await until(lambda: "The outbox handler queue" in caplog.text)
        assert len(await sql(url, "SELECT DISTINCT handler FROM tidegate_outbox_job")) == 2
        await sql(url, "DROP TRIGGER outage")
        await until(lambda: len(calls) == 100)


@pytest.fixture
def small_chunks(monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.registry._TAKEOVER_CHUNK", 4)
    monkeypatch.setattr("tidegate.events.outbox.handlers.queue._MAINTENANCE_INTERVAL", 0.2)


async def leave_backlog(url, pattern, count):
    async with build_version(url, [], pattern):
        pass
    async with make_bus(url) as web:
        await web.publish_batch(map(item, range(count)), key="k")
        await until_status(web, queued=count)


async def until_split(bus):
    await until_status(bus, lambda status: sum(row.jobs > 0 for row in status.handlers) == 2)


@on_sqlite
@pytest.mark.usefixtures("small_chunks")
@pytest.mark.parametrize("stays", ["old", "new", "both"])
async def test_the_old_release_returns_during_a_takeover(url, stays):
    calls = []
    await leave_backlog(url, "item", 40)
    async with build_version(url, calls, "it*") as new:
        await until_split(new)
        async with build_version(url, calls, "item") as old:
            await until_running(old, 2)
            await old.publish(item(40), key="k")
            await until_status(old, pending=0)
            if stays != "both":
                await (new if stays == "old" else old).stop(30)
            await until(lambda: len(calls) >= 41)
    assert calls == list(range(41))


@on_sqlite
@pytest.mark.usefixtures("small_chunks")
async def test_releases_that_start_together_finish_an_interrupted_takeover(url):
    calls = []
    await leave_backlog(url, "item", 24)
    async with build_version(url, calls, "it*") as new:
        await until_split(new)
    async with build_version(url, calls, "item"), build_version(url, calls, "it*"):
        await until(lambda: len(calls) >= 24)
    assert calls == list(range(24))


async def publish_both_types(bus, first):
    events = [
        RawEvent("its" if number % 2 else "item", number) for number in range(first, first + 6)
    ]
    await bus.publish_batch(events, key="k")
    await until_status(bus, pending=0)


@pytest.mark.parametrize("patterns", [["it*"], ["it*", "i*"], ["i*", "it*"]], ids="+".join)
async def test_a_wider_pattern_keeps_the_types_of_a_key_in_order(url, patterns):
    calls = []
    gate = asyncio.Event()
    async with AsyncExitStack() as stack:
        old = await stack.enter_async_context(build_version(url, calls, "item", gate=gate))
        for count, pattern in enumerate(patterns, 1):
            await until_running(old, count)
            new = await stack.enter_async_context(build_version(url, calls, pattern))
        stack.callback(gate.set)
        await until_running(new, len(patterns) + 1)
        await publish_both_types(new, 0)
        await asyncio.sleep(0.5)  # time to overtake
        assert calls == []
        stopping = asyncio.create_task(old.stop(30))
        await asyncio.sleep(0.2)
        gate.set()
        await stopping
        await until(lambda: 0 in calls)
        if len(patterns) == 1:
            await publish_both_types(new, 6)
            await until(lambda: len(calls) == 12)
        else:
            await until(lambda: len(calls) == 6)
    assert calls == list(range(len(calls)))


@on_sqlite
async def test_a_rollback_before_the_takeover_keeps_the_waiting_jobs(url, caplog, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.handlers.queue._LONG_WAIT", 0)
    calls = []
    async with build_version(url, calls, "item") as old:
        await until_running(old, 1)
        async with build_version(url, calls, "it*") as new:
            await publish_both_types(new, 0)
            await until(lambda: "waits for the processes" in caplog.text)
        await old.publish(item(6), key="k")
        await until(lambda: 6 in calls)
    assert calls == [0, 2, 4, 6]
    async with build_version(url, calls, "it*"):
        await until(lambda: len(calls) == 7)


@on_sqlite
async def test_a_pattern_without_overlap_is_reported_once_the_old_one_stops(url, caplog):
    calls = []
    async with build_version(url, calls, "item") as old:
        await until_running(old, 1)
        async with build_version(url, calls, "its") as new:
            await publish_both_types(new, 0)
            await until(lambda: len(calls) == 6)
            assert "has stopped" not in caplog.text
            await old.stop()
            await until(lambda: "mail on item has stopped" in caplog.text)


@on_sqlite
async def test_a_late_handler_is_told_to_follow_the_existing_one(url):
    async def first(data):
        pass

    async def second(data):
        pass

    async with make_bus(url) as bus:
        await bus.subscribe("item", first).ready()
    async with make_bus(url) as bus:
        with pytest.raises(InvalidConfig, match="subscribe it first"):
            await bus.subscribe("item", second).ready()
        for handler in first, second:
            await bus.subscribe("item", handler).ready()


@on_sqlite
async def test_an_outdated_refusal_spares_the_next_subscription(url, monkeypatch):
    async def first(data):
        pass

    async def second(data):
        pass

    was_refused = asyncio.Event()
    is_subscribed_again = asyncio.Event()
    register = Registry.register

    async def delay_the_refusal_in_the_background(self, local):
        is_background = "handler queue" in asyncio.current_task().get_name()
        if not is_background:
            await until(was_refused.is_set)
            if len(local) == 2:
                is_subscribed_again.set()
        refusals = await register(self, local)
        if refusals and is_background:
            was_refused.set()
            await until(is_subscribed_again.is_set)
        return refusals

    async with make_bus(url) as bus:
        await bus.subscribe("item", first).ready()
    monkeypatch.setattr(Registry, "register", delay_the_refusal_in_the_background)
    async with make_bus(url) as bus:
        with pytest.raises(InvalidConfig, match="subscribe it first"):
            await bus.subscribe("item", second).ready()
        for handler in first, second:
            await bus.subscribe("item", handler).ready()
        await until_running(bus, 2)


async def test_a_rollback_repeats_nothing_and_gets_its_own_types(url, caplog):
    calls = []
    for number, pattern in enumerate(["it*", "item", "it*"]):
        async with build_version(url, calls, pattern) as bus:
            await bus.publish_batch([item(number), RawEvent("its", -number - 1)])
            await until_status(bus, backlog=0)
        await until_stopped(url)
    assert sorted(calls) == [-3, -2, -1, 0, 1, 2]
    assert caplog.text.count("narrower pattern") == 1


@on_sqlite
async def test_a_pattern_that_is_split_passes_each_job_on_once(url):
    calls = []
    async with build_version(url, calls, "it*"):
        pass
    async with make_bus(url, "*") as web:
        await web.publish_batch([item(1), RawEvent("its", 2)])
        await until_status(web, queued=2)
    async with build_version(url, calls, "item", "its") as bus:
        await until_status(bus, backlog=0, unclaimed=0)
    assert sorted(calls) == [1, 2]


async def test_a_requeued_letter_reaches_only_the_new_version(url):
    async with build_release(url, "=mail", "=ship", failing=["=mail"]) as old:
        await old.publish(item("order"), key="k")
        await until_status(old, dead=1, backlog=0)
    await until_stopped(url)
    async with build_release(url, "=mail", "=ship", pattern="it*") as new:
        await collect(new)
        await new.admin.requeue()
        await until_status(new, dead=0, backlog=0, unclaimed=0)
    assert new.calls == {"=mail": ["end", "order"], "=ship": ["end"]}


@on_sqlite
async def test_a_job_that_has_failed_is_taken_over(url):
    await deploy(url, "=mail")
    async with build_release(url, "=mail") as old:
        await collect(old)
        async with build_release(url, "=mail", pattern="it*"):
            pass
    async with make_bus(url) as web:
        await web.publish(item("failed"))
        await until_status(web, queued=1)
    await sql(url, "UPDATE tidegate_outbox_job SET last_error = 'OSError', attempts = 1")
    async with build_release(url, "=mail", pattern="it*") as new:
        await until_status(new, backlog=0, unclaimed=0)
    assert new.calls == {"=mail": ["failed"]}


@on_sqlite
async def test_the_copies_of_an_earlier_release_are_not_taken_over_again(url):
    await leave_jobs(url, "=mail")
    async with build_release(url, "=mail", pattern="it*") as new:
        assert await collect(new) == {"=mail": ["=mail"]}
    await until_stopped(url)
    async with make_bus(url) as web:
        await web.publish(item("copied"))
        await until_status(web, queued=1)
    old = "(SELECT id FROM tidegate_outbox_handler WHERE pattern = 'item')"
    await sql(url, f"UPDATE tidegate_outbox_job SET handler = {old}, last_error = NULL")
    async with build_release(url, "=mail", pattern="it*") as new:
        assert await collect(new) == {"=mail": []}


@on_sqlite
@pytest.mark.parametrize("name", ["same", None])
async def test_functions_that_share_a_name_in_one_bus_each_get_a_job(url, name):
    bus = make_bus(url)
    first = record(bus, name=name)
    second = record(bus, pattern="it*", name=name)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: first and second)


@on_sqlite
async def test_the_same_name_in_another_group_is_another_handler(url):
    first = build_release(url, "=mail", group="shop")
    second = build_release(url, "=mail", group="billing", pattern="it*")
    async with first, second:
        await collect(first)
        await until(lambda: second.calls["=mail"])
