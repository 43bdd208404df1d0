"""`OutboxAdmin.trace` and ``tidegate outbox trace``."""

import asyncio
import json
from datetime import UTC, datetime, timedelta
from uuid import uuid4

import pytest

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.releases import build_release, leave_jobs, until_stopped
from tests.events.outbox.support import Sink, item, sql, sqlite_only, until_status
from tests.events.outbox.support import make_bus as make_relay
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.cli.app import run
from tidegate.events import Permanent, RawEvent, Retry
from tidegate.events.inbox.store import storable

SLOW_RETRY = Retry(attempts=5, base=600, cap=600)


def list_states(entries):
    return [(entry.handler, entry.state) for entry in entries]


async def until_states(bus, event_id, *expected):
    """Wait for exactly these pairs of a handler and a state, and return the entries by state."""

    async def read():
        entries = await bus.transports["outbox"].admin.trace(event_id)
        return sorted(list_states(entries), key=str) == sorted(expected, key=str) and entries

    return {entry.state: entry for entry in await until(read)}


@pytest.fixture
def trace(url, capfd):
    async def call(*arguments, status=0):
        capfd.readouterr()
        code = await asyncio.to_thread(run, ["outbox", "trace", *arguments, "--url", url])
        output = capfd.readouterr()
        assert code == status, output.err
        return output

    return call


async def test_each_handler_has_its_own_state(url, trace):
    bus = EventBus.durable(url, retry=SLOW_RETRY)
    is_running = asyncio.Event()
    may_return = asyncio.Event()

    @bus.on("item", name="send", deduplicate=True)
    async def send(data):
        is_running.set()
        await may_return.wait()

    @bus.on("item", name="archive", group="billing")
    async def archive(data):
        raise OSError("disque plein: é\x1b[2J")

    @bus.on("item", name="bill", group="billing", deduplicate=True)
    async def bill(data):
        raise Permanent("no account")

    record(bus, "leaves_no_record")
    others = (None, "relayed"), ("archive", "retrying"), ("bill", "dead")
    async with bus:
        await bus.publish(item(1), id="mail:1")
        await until(is_running.is_set)
        queued = (await until_states(bus, "mail:1", ("send", "queued"), *others))["queued"]
        returned_at = datetime.now(UTC) - timedelta(milliseconds=1)  # SQLite's precision
        may_return.set()
        entries = await until_states(bus, "mail:1", ("send", "finished"), *others)
        [letter] = await bus.transports["outbox"].admin.records("dead")

    assert (queued.attempts, queued.due_at, queued.last_error) == (0, None, None)
    assert returned_at <= entries["finished"].at <= datetime.now(UTC)
    retrying = entries["retrying"]
    assert (retrying.type, retrying.group, retrying.attempts) == ("item", "billing", 1)
    assert "plein: é" in retrying.last_error
    assert retrying.due_at > datetime.now(UTC)
    assert (entries["dead"].row_id, entries["dead"].last_error) == (letter.id, letter.last_error)

    as_json = json.loads((await trace("mail:1", "--json")).out)
    assert as_json[0]["state"] == "relayed"
    assert {entry["state"] for entry in as_json} == entries.keys()
    table = (await trace()).out
    assert "archive (group billing)" in table
    assert "only if the inbox says so" in table
    assert "\x1b" not in table


async def test_a_handler_with_a_transaction_is_finished_under_its_group(url):
    bus = make_bus(url)

    @bus.on("item", name="book", group="ledger")
    async def book(data, tx):
        pass

    async with bus:
        await bus.publish(item(1), id="order:1")
        await until_states(bus, "order:1", (None, "relayed"), ("ledger", "finished"))


async def test_ids_are_compared_exactly(url):
    ids = ["a", "a ", "A", "%", "' OR 1=1 --", "é€", "x" * 128]
    bus = EventBus.durable(url)
    admin = bus.transports["outbox"].admin
    record(bus, deduplicate=True, group="g")
    async with bus:
        for event_id in ids:
            await bus.publish(item(1), id=event_id)
        for event_id in ids:
            await until_states(bus, event_id, (None, "relayed"), ("g", "finished"))
        unknown = ["a  ", "_", "", "\0", "\ud800", "x" * 129, *map(str, range(9000))]
        entries = await admin.trace(*unknown, *reversed(ids), "a")
        assert await admin.trace() == []
    assert [entry.event_id for entry in entries[::2]] == ids[::-1]


@sqlite_only
@pytest.mark.parametrize("event_id", [uuid4(), ["a"], 7], ids=type)
async def test_an_id_must_be_a_string(url, event_id):
    async with make_bus(url, relay=False) as bus:
        with pytest.raises(TypeError, match=r"trace\(\*ids\)"):
            await bus.admin.trace(event_id)


@sqlite_only
async def test_a_requeued_or_purged_dead_letter_is_not_finished(url):
    async with make_bus(url) as bus:
        record(bus, group="g", fail=[1], deduplicate=True)
        [subscription] = bus.subscriptions
        await subscription.ready()
        await bus.publish(item(1), id="first")
        await bus.publish(item(1), id="second")
        await until_status(bus, dead=2)
    async with make_bus(url, relay=False) as bus:
        await bus.admin.requeue([(await bus.admin.trace("first"))[-1].row_id])
        await bus.admin.purge()
        requeued = list_states(await bus.admin.trace("first"))
        assert requeued == [(None, "relayed"), (subscription.name, "pending")]
        assert list_states(await bus.admin.trace("second")) == [(None, "relayed")]


async def test_an_event_that_one_target_lacks_is_not_relayed(url):
    sinks = Sink("accepts"), Sink("rejects", lambda _: Permanent("too large"))
    async with make_relay(url, *sinks) as bus:
        await bus.publish(item(1), id="order:1")
        await until_status(bus, dead=1, backlog=0)
        assert (
            "too large" in (await until_states(bus, "order:1", (None, "dead")))["dead"].last_error
        )
    async with make_relay(url, relay=False) as bus:
        await bus.admin.requeue()
        assert list_states(await bus.admin.trace("order:1")) == [(None, "pending")]


async def test_events_that_no_handler_has_yet(url):
    deliver_at = datetime(2100, 1, 1, tzinfo=UTC)
    async with make_bus(url) as bus:
        await bus.publish(item(1), id="later", deliver_at=deliver_at)
        await bus.publish(item(2), id="now")
        await until_states(bus, "now", (None, "relayed"), (None, "unclaimed"))
        [delayed] = await bus.admin.trace("later")
    assert (delayed.state, delayed.due_at) == ("delayed", deliver_at)


@sqlite_only
async def test_the_job_of_a_forgotten_handler_is_not_due(url):
    await leave_jobs(url, "mail.send")
    async with make_bus(url, relay=False) as bus:
        [job] = await bus.admin.records("queued")
        await sql(url, "UPDATE tidegate_outbox_job SET due_at = created_at")
        [handler] = (await bus.admin.status()).handlers
        assert await bus.admin.forget(handler.id)
        left = (await bus.admin.trace(job.event_id))[-1]
    assert (left.handler, left.state, left.due_at) == ("mail.send", "unclaimed", None)


@sqlite_only
async def test_the_job_outside_a_narrowed_pattern_is_replaced(url):
    async with build_release(url, "=mail", pattern="it*", route="*"):
        pass
    await until_stopped(url)
    async with build_release(url, "=mail", route="*") as bus:
        await bus.publish(RawEvent("its", 1), id="left")
        await until_states(bus, "left", (None, "relayed"), ("mail", "replaced"))


@pytest.mark.parametrize("completed_ttl", ["7d", 0])
async def test_the_command_shows_the_newest_events(url, trace, completed_ttl):
    assert (await trace()).out == "The outbox has no events.\n"
    ids = [f"order:{number}" for number in range(25)]
    async with EventBus.durable(url, relay=False) as web:
        for event_id in ids:
            await web.publish(item(1), id=event_id)
    worker = EventBus.durable(url, retry=SLOW_RETRY, completed_ttl=completed_ttl)
    worker.admin = worker.transports["outbox"].admin
    record(worker, "first", fail=[1])
    record(worker, "second", fail=[1])
    async with worker:
        await until_status(worker, queued=50)
    entries = json.loads((await trace("--json")).out)
    assert list(dict.fromkeys(entry["event_id"] for entry in entries)) == ids[5:]


@sqlite_only
async def test_a_late_dead_letter_does_not_make_its_event_newer(url, trace):
    bus = make_bus(url)
    may_fail = asyncio.Event()

    @bus.on("item", name="send", concurrency=2)
    async def send(data):
        if data == "old":
            await may_fail.wait()
            raise Permanent("no address")

    async with bus:
        await bus.publish(item("old"), id="old")
        await bus.publish(item("new"), id="new")
        await until_states(bus, "new", (None, "relayed"))
        may_fail.set()
        await until_status(bus, dead=1)
    entries = json.loads((await trace("--json")).out)
    assert [entry["event_id"] for entry in entries] == ["old", "old", "new"]


@sqlite_only
async def test_an_unknown_id_fails_the_command(url, trace):
    async with make_bus(url, relay=False) as bus:
        await bus.publish(item(1), id="order:1")
    unknown = await trace("order:\x1b[2J", status=1)
    assert unknown.out == ""
    assert r"'order:\x1b[2J'" in unknown.err
    mixed = await trace("order:1", "order:2", status=1)
    assert "order:1" in mixed.out
    assert "order:1" not in mixed.err


@pytest.mark.parametrize("event_id", ["1042", "é " * 40, "x" * 128], ids=["plain", "é", "long"])
async def test_a_finished_call_is_found_by_its_identity_and_by_a_bare_id(url, event_id):
    row = f"'{storable(event_id)}', 'old', 'completed', 'peer', '2100-01-01 00:00:00'"
    await sql(url, f"INSERT INTO tidegate_inbox VALUES ({row})")
    bus = EventBus.durable(url)
    bus.subscribe("item", lambda: None, name="new", deduplicate=True)
    async with bus:
        await bus.publish(item(1), id=event_id)
        await until_states(
            bus, event_id, (None, "relayed"), ("old", "finished"), ("new", "finished")
        )
        assert await bus.transports["outbox"].admin.trace(event_id[:-17] or "104") == []


async def test_the_command_finds_events_by_their_key(url, trace):
    bus = EventBus.durable(url)
    seen = record(bus, name="send", deduplicate=True)
    async with bus:
        for number, key in enumerate(["é 7", "8", "é 7", *["9"] * 25]):
            await bus.publish(item(number), id=f"event-{number}", key=key)
        await until(lambda: len(seen) == 28)
    entries = json.loads((await trace("--key", "é 7", "--json")).out)
    finished = [entry["event_id"] for entry in entries if entry["state"] == "finished"]
    assert finished == ["event-0", "event-2"]
    assert "no event with the key '7'" in (await trace("--key", "7", status=1)).err
    assert "not both" in (await trace("event-0", "--key", "8", status=2)).err
