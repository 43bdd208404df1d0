"""The rows of the guarantees table that involve an operator, and the commands that errors advise.

The outages are in ``test_matrix.py``, and killed processes in ``tests/chaos``.
"""

import asyncio
import re
import sqlite3
from contextlib import ExitStack, closing

import httpx
import pytest
from msgspec.structs import replace

from tests.chaos.deployment import SOURCE
from tests.chaos.processes import Process, start
from tests.events.outbox import durable
from tests.events.outbox.repairs import CHANNELS, Around, count, deploy, send
from tests.events.outbox.support import (
    create_tables,
    item,
    live_bus,
    make_bus,
    to_channels,
    until_history,
    until_status,
)
from tests.events.transports.durable.support import record
from tests.recovery.configuration import configure
from tests.support.redis_servers import redis_cluster, redis_server
from tests.support.servers import eventually
from tests.web.support import TOKEN, serve_secured
from tidegate import EventBus, Gateway
from tidegate.cli.app import run
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport, RedisStreamTransport
from tidegate.metrics import Metrics


@pytest.fixture
async def url(tmp_path):
    return await create_tables(f"sqlite:///{tmp_path}/shop.db")


@pytest.fixture
def server():
    with redis_server() as server:
        yield server


@pytest.fixture
async def gateway(server):
    async with Gateway(server.url, drain_seconds=0, max_event_bytes=2000) as gateway:
        yield gateway


async def read_until(events, last):
    """Return the numbers and resync reasons up to ``last``, and the cursor after it."""
    seen = []
    async with asyncio.timeout(60):
        async for event in events:
            if event.type in ("item", "state_resync_required"):
                seen.append(event.data.get("reason") or event.data["n"])
                if seen[-1] == last:
                    return seen, events.cursor
    raise AssertionError(seen)


async def visit(gateway, last, cursor=None):
    start = {"cursor": cursor} if cursor else {"from_beginning": True}
    async with gateway.subscribe("a", **start) as events:
        return await read_until(events, last)


def read_metric_names(bus):
    """Return the names under which Prometheus sees the outbox's metrics that are above zero."""
    families = Metrics(bus.transports["outbox"].readings).collect()
    return {sample.name for family in families for sample in family.samples if sample.value > 0}


async def until_reported(bus, name):
    await eventually(lambda: name in read_metric_names(bus), 100)


def read_readiness(node):
    return httpx.get(f"{node}/readyz", timeout=30).status_code


def find_advice(text, start):
    """Return the arguments of the first advised command that begins with ``start``."""
    return re.search(rf"`tidegate ({start}[^`]*)`", text)[1].split()


async def test_a_restarted_memory_broker_resyncs(url):
    cursor = None
    for number, expected in enumerate([[0], ["epoch_reset", 1]]):
        gateway = Gateway(drain_seconds=0)
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, number)
            seen, cursor = await visit(gateway, number, cursor)
            assert seen == expected


@pytest.mark.slow
@pytest.mark.parametrize("full", ["broker", "streams"])
async def test_clients_and_handlers_wait_only_for_their_own_server(url, server, gateway, full):
    with redis_server() as streams:
        failing = server if full == "broker" else streams
        async with live_bus(url, LiveTransport(gateway), RedisStreamTransport(streams.url)) as bus:
            seen = record(bus)
            await send(bus, 0)
            await eventually(lambda: seen, 60)
            failing.command("CONFIG", "SET", "maxmemory", 1)
            await bus.publish(to_channels(1))
            if full == "broker":
                await eventually(lambda: len(seen) == 2, 60)
            else:
                await until_history(gateway, [0, 1])
            await until_status(bus, backlog=1)
            await until_reported(bus, "tidegate_outbox_oldest_age_seconds")
            failing.command("CONFIG", "SET", "maxmemory", 0)
            await until_history(gateway, [0, 1])
            await eventually(lambda: len(seen) == 2, 60)
    assert [received["n"] for received in seen] == [0, 1]


async def test_a_restored_broker_is_refilled_with_a_warning(url, server, gateway, caplog):
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 0)
        _, behind = await visit(gateway, 0)
        server.command("SAVE")
        await send(bus, 1)
        _, ahead = await visit(gateway, 1)
        server.restart()
        await send(bus, 2)
        await until_history(gateway, [0, 1, 2])
        await until_reported(bus, "tidegate_outbox_resent_total")
    async with Gateway(server.url, drain_seconds=0) as node:
        assert (await visit(node, 2, behind))[0] == [1, 2]
        assert (await visit(node, 2, ahead))[0] == ["history_rewound", 0, 1, 2]
    assert "has lost events that it had accepted" in caplog.text


async def test_handlers_miss_lost_events_whose_rows_were_deleted(url, server):
    async with make_bus(url, RedisStreamTransport(server.url)) as bus:
        server.command("SAVE")
        await bus.publish(item(0))
        await until_status(bus, backlog=0)
        await bus.admin.purge(status="completed")
        server.restart()
        await until_reported(bus, "tidegate_outbox_unrecoverable_total")
        await bus.publish(item(1))
        seen = record(bus)
        await eventually(lambda: seen)
    assert seen == [1]


async def test_after_an_empty_broker_only_handlers_need_the_replay(url, server, gateway, caplog):
    async with live_bus(url, LiveTransport(gateway), RedisStreamTransport(server.url)) as bus:
        await send(bus, 0, 1)
        _, cursor = await visit(gateway, 1)
        server.command("FLUSHALL")
        await eventually(lambda: count(bus, "target_resets") == 2)
        await until_reported(bus, "tidegate_outbox_target_resets_total")
        await eventually(lambda: "clients resync" in caplog.text and "replay" in caplog.text)
        (advice,) = re.findall(r"tidegate (outbox replay .*)", caplog.text)
        assert await asyncio.to_thread(run, [*advice.split(), "--url", url]) == 0
        await send(bus, 2)
        seen = record(bus)
        await eventually(lambda: len(seen) >= 3)
    assert [received["n"] for received in seen] == [0, 1, 2]
    async with Gateway(server.url, drain_seconds=0) as node:
        assert (await visit(node, 2, cursor))[0] == ["epoch_reset", 2]


@pytest.mark.parametrize("id_reused", [False, True])
async def test_a_database_restore_that_loses_one_batch_is_reported(url, gateway, id_reused, caplog):
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        for number in 0, 1:
            database.backup(backup)
            async with live_bus(url, LiveTransport(gateway)) as bus:
                await send(bus, number)
        backup.backup(database)
    if id_reused:
        async with live_bus(url, LiveTransport(gateway), relay=False) as bus:
            await bus.publish(to_channels(2))
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await until_reported(bus, "tidegate_outbox_database_rewinds_total")
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 3)
        await until_history(gateway, [0, 1, 2, "gap", 3] if id_reused else [0, 1, "gap", 3])
    assert caplog.text.count("the database was restored") == 1


@pytest.mark.parametrize("channel", ["a", "tenant.a"])
async def test_an_unrecorded_batch_is_not_taken_for_a_restore(url, gateway, channel, caplog):
    async def redirect(frames, send):
        results = await send([replace(frame, channels=(channel,)) for frame in frames])
        if number == 0:
            await asyncio.Event().wait()
        return results

    for number in 0, 1:
        async with live_bus(url, LiveTransport(gateway), middlewares=[Around(redirect)]) as bus:
            await bus.publish(to_channels(number))
            await until_history(gateway, list(range(number + 1)), channel)
            if number:
                await send(bus, 2)
            await bus.stop(2)
    assert "the database was restored" not in caplog.text


async def test_a_restored_database_with_its_broker_resyncs(postgres, postgres_url):
    await upgrade(postgres_url)
    name, cursor = postgres_url.rpartition("/")[2], None
    for number, url in enumerate([postgres_url, postgres_url, f"{postgres_url}_backup"]):
        gateway = Gateway(url, drain_seconds=0)
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, number)
            seen, cursor = await visit(gateway, number, cursor)
        if number == 0:
            postgres.execute(f"CREATE DATABASE {name}_backup TEMPLATE {name}")
    assert seen == ["history_rewound", 0, 2]


async def test_a_rejected_event_is_a_resync_and_a_listed_dead_row(url, gateway, capfd):
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await bus.publish_batch([to_channels(0), to_channels(1, text="x" * 3000), to_channels(2)])
        assert (await visit(gateway, 2))[0] == [0, "event_lost", 2]
        await until_reported(bus, "tidegate_outbox_dead")
    assert await asyncio.to_thread(run, ["outbox", "list", "--status", "dead", "--url", url]) == 0
    assert "must be at most 2000 bytes" in capfd.readouterr().out


async def test_the_advice_for_unclaimed_dead_and_replaced_handlers_works(url, caplog, capfd):
    async def follow(command):
        assert await asyncio.to_thread(run, [*command, "--url", url]) == 0
        return capfd.readouterr().out

    async with durable.make_bus(url) as bus:
        await bus.publish(item(0), id="first")
        await until_reported(bus, "tidegate_outbox_unclaimed")
    assert "unclaimed  item" in await follow(find_advice(caplog.text, "outbox list"))
    old, new, failing = durable.make_bus(url), durable.make_bus(url), [0]
    before = durable.record(old, "old", fail=failing)
    async with old:
        await until_status(old, dead=1)
        failing.clear()
        listing = await follow(["outbox", "list", "--status", "dead"])
        await follow(["outbox", "requeue", re.search(r"(\d+) +dead", listing)[1]])
        await until_status(old, dead=0, backlog=0)
    after = durable.record(new, name="new")
    async with new:
        await eventually(lambda: "outbox forget" in caplog.text, 60)
        await follow(find_advice(caplog.text, "outbox forget"))
        await new.publish(item(1))
        await until_status(new, backlog=0, unclaimed=0)
    assert (before, after) == ([0, 0], [1])


async def test_the_advice_of_doctor_clears_its_findings(tmp_path, server, request, capfd):
    config = configure(tmp_path / "app.toml", server.url)
    await create_tables(f"sqlite:///{tmp_path}/app.db")
    async with EventBus.from_config(config) as bus:
        await bus.publish(RawEvent("order.paid", {}))
        bus.admin = bus.transports["outbox"].admin
        with serve_secured("--config", config) as node:
            doctor = ["doctor", node, "--token", TOKEN, "--idle", "0", "--timeout", "20"]
            assert await asyncio.to_thread(run, doctor) == 1
            output = " ".join(capfd.readouterr().out.split())
            arguments = ["tidegate", *find_advice(output, "relay"), "--config", config]
            relay = Process(tmp_path / "relay", SOURCE, arguments, banner="The outbox relay is")
            request.addfinalizer(relay.kill)
            await asyncio.to_thread(start, relay)
            await until_status(bus, backlog=0)
            assert await asyncio.to_thread(run, doctor) == 0
    assert "Run `" not in capfd.readouterr().out
    assert server.command("XLEN", "tidegate:events:order.paid") == 1


async def test_a_second_gateway_with_another_broker_is_not_ready(url, tmp_path):
    (tmp_path / "app.toml").write_text(f"""
        [events]
        database.url = "{url}"
        transports = {{ outbox.enabled = true, live.enabled = true }}
        routing = [{{ pattern = "*", transports = ["outbox", "live"], channel = "a" }}]
    """)
    gateway = Gateway(drain_seconds=0)
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        serving = serve_secured("--config", str(tmp_path / "app.toml"))
        with ExitStack() as stack:
            node = await asyncio.to_thread(stack.enter_context, serving)  # the lease is renewed
            assert read_readiness(node) == 503
            await eventually(lambda: "give them the same broker" in node.output)
            await bus.stop()
            await eventually(lambda: read_readiness(node) == 200, 60)


async def test_a_lost_direct_publish_is_a_resync_and_a_warning(server, gateway, caplog):
    await gateway.publish("a", "item", {"n": 0})
    _, cursor = await visit(gateway, 0)
    server.command("SAVE")
    await gateway.publish("a", "item", {"n": 1})
    server.restart()
    await until_history(gateway, [0, "gap"])
    async with Gateway(server.url, drain_seconds=0) as node:
        assert (await visit(node, "event_lost", cursor))[0] == ["event_lost"]
    assert "lost acknowledged events" in caplog.text


@pytest.mark.backends
async def test_new_events_wait_for_the_first_shard_after_a_change_of_broker(url, server, caplog):
    with redis_cluster() as cluster:
        await deploy(url, cluster.url, 0)
        await deploy(url, server.url, 1)
        async with Gateway(cluster.url, drain_seconds=0) as gateway:
            live = LiveTransport(gateway)
            read_checkpoints, reachable = live.read_checkpoints, False

            async def hide_first(source):
                first, *others = await read_checkpoints(source)
                return [first if reachable else None, *others]

            live.read_checkpoints = hide_first
            async with live_bus(url, live) as bus:
                await bus.publish_batch([to_channels(2, channel) for channel in CHANNELS])
                await eventually(lambda: "its first shard is unreachable" in caplog.text)
                reachable = True
                for channel in CHANNELS:
                    await until_history(gateway, [0, 1, 2], channel)
