"""The relay resends what a broker lost, and only that."""

import asyncio
import re
import shutil
import socket
import sqlite3
from contextlib import AsyncExitStack, closing
from uuid import uuid4

import pytest
from msgspec.structs import replace

from tests.events.outbox.repairs import Around, count, deploy, send
from tests.events.outbox.support import (
    Sink,
    by_default_on,
    item,
    live_bus,
    make_bus,
    read_history,
    sql,
    sqlite_only,
    to_channels,
    until_history,
    until_status,
)
from tests.support.redis_servers import redis_cluster, redis_server
from tests.support.servers import eventually, serve_app
from tidegate import Gateway
from tidegate.cli.app import run
from tidegate.events import TransportUnavailable
from tidegate.events.middleware import Middleware
from tidegate.events.outbox.relay.sender import NotSent
from tidegate.events.transports import LiveTransport, RedisStreamTransport
from tidegate.gateway import Grant


@pytest.fixture
def server():
    with redis_server() as server:
        yield server


@pytest.fixture
async def gateway(server):
    async with Gateway(server.url, drain_seconds=0, max_event_bytes=2000) as gateway:
        yield gateway


def expire_idempotency_keys(server):
    server.command("DEL", *server.command("KEYS", "*idempotency*"))


async def check_resending(url, server, gateway, mode):
    async with AsyncExitStack() as stack:
        live = LiveTransport(gateway) if mode == "in process" else LiveTransport(url=server.url)
        if mode == "http":
            node = Gateway(server.url, allow_unauthenticated=True, drain_seconds=0)
            live = LiveTransport(url=stack.enter_context(serve_app(node)))
        bus = await stack.enter_async_context(live_bus(url, live))
        await send(bus, 0, 1)
        expire_idempotency_keys(server)
        server.command("SAVE")
        await send(bus, *range(2, 700))
        for n in 700, 701:  # the second restart also loses the repair
            server.restart()
            await send(bus, n)
            await until_history(gateway, list(range(n + 1)))
        assert count(bus, "resent") >= 698


async def test_lost_events_are_resent_before_newer_ones(url, server, gateway):
    await check_resending(url, server, gateway, "in process")


@by_default_on("sqlite")
@pytest.mark.parametrize("mode", ["broker", "http"])
async def test_a_remote_relay_resends_lost_events(url, server, gateway, mode):
    await check_resending(url, server, gateway, mode)


@sqlite_only
async def test_temporary_404_keeps_repair_order(url, server, gateway, monkeypatch):
    """A proxy returns 404 while the gateway is down, which looks like an earlier release."""
    live, reads = LiveTransport(gateway), []

    async def absent(source):
        monkeypatch.setattr("tidegate.events.outbox.relay.checkpoint_sender._VERIFY_INTERVAL", 600)
        reads.append(source)
        return []

    async with live_bus(url, live) as bus:
        await send(bus, 0)
        server.command("SAVE")
        await send(bus, 1)
        with monkeypatch.context() as patch:
            patch.setattr(live, "read_checkpoints", absent)
            await eventually(lambda: len(reads) > 1)
            server.restart()
            await until_history(gateway, [0])
        await send(bus, 2)
        await until_history(gateway, [0, 1, 2])


@sqlite_only
async def test_repair_of_backup_without_checkpoint(url, server, gateway):
    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 1)
    server.restart()
    async with live_bus(url, LiveTransport(gateway)):
        await until_history(gateway, [1])


@sqlite_only
async def test_a_restored_history_file_is_repaired(url, tmp_path):
    for n in range(3):
        gateway = Gateway(f"sqlite:///{tmp_path}/history")
        async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, n)
            await until_history(gateway, list(range(n + 1)))
        files = tmp_path / "backup", tmp_path / "history"
        shutil.copy(*(files if n else reversed(files)))


async def test_repair_finds_unfinished_rows(url, server, gateway):
    down = Sink(reject=lambda _: TransportUnavailable("down"))
    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway), down, completed_ttl=0) as bus:
        await bus.publish_batch(map(to_channels, [1, 2]))
        await until_history(gateway, [1, 2])
        server.restart()
        await until_history(gateway, [1, 2])


@sqlite_only
async def test_repair_replaces_purged_and_dead_rows_with_gaps(url, server, gateway):
    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 1, 2, 3)
        await bus.publish(to_channels(4, text="x" * 3000))
        await send(bus, 5)
        await bus.admin.purge([2], status="completed")
        server.restart()
        await until_history(gateway, [1, "gap", 3, "gap", 5])


@sqlite_only
async def test_repair_without_history_stores_gap(url, server, gateway):
    async with live_bus(url, LiveTransport(gateway), completed_ttl=0) as bus:
        await send(bus, 1)
        server.command("SAVE")
        server.restart()
        await send(bus, 2, 3)
        await until_history(gateway, [1, 2, 3])
        server.restart()
        await until_history(gateway, [1, "gap"])
        assert count(bus, "unrecoverable") == 2


@sqlite_only
async def test_a_backup_older_than_the_journal_is_reported(url, server, gateway, caplog):
    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 1)
        await sql(url, "UPDATE tidegate_outbox_journal SET sent_at = '2000-01-01 00:00:00.000000'")
        await send(bus, 2)
    async with live_bus(url, LiveTransport(gateway)):
        while len(await sql(url, "SELECT batch FROM tidegate_outbox_journal")) > 1:  # noqa: ASYNC110
            await asyncio.sleep(0.02)
        server.restart()
        await eventually(lambda: "older than the outbox's journal" in caplog.text)


@sqlite_only
async def test_redis_stream_repair_and_replay_after_flush(url, server, caplog):
    def length():
        return server.command("XLEN", "tidegate:events:item")

    async with make_bus(url, RedisStreamTransport(server.url)) as bus:
        await send(bus, 1)
        server.command("SAVE")
        await send(bus, 2)
        server.restart()
        await eventually(lambda: length() == 2)
        server.command("FLUSHALL")
        await bus.publish(item(3))
        await until_status(bus, backlog=0)
        assert (length(), count(bus, "target_resets")) == (1, 1)
        command = re.search(r"tidegate (outbox replay .*)", caplog.text)[1].split()
        assert await asyncio.to_thread(run, [*command, "--url", url]) == 0
        await eventually(lambda: length() == 4)


@sqlite_only
async def test_unrecorded_batch_is_not_duplicated(url, server, gateway):
    class Stall(Middleware):
        async def around_send(self, transport, frames, send):
            await send(frames)
            if transport == "live":
                await asyncio.Event().wait()

    async with live_bus(url, LiveTransport(gateway), middlewares=[Stall()]) as bus:
        await bus.publish_batch(map(to_channels, [1, 2, 3]))
        await until_history(gateway, [1, 2, 3])
        await bus.stop(2)
    expire_idempotency_keys(server)
    async with live_bus(url, LiveTransport(gateway), batch_size=2) as bus:
        await send(bus, 4)
        await until_history(gateway, [1, 2, 3, 4])


@sqlite_only
async def test_a_restored_database_is_reported_and_its_ids_can_be_reused(url, gateway):
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        async with live_bus(url, LiveTransport(gateway)) as bus:
            await send(bus, 1)
            database.backup(backup)
            await send(bus, 2)
            await send(bus, 3)
            backup.backup(database)
            await send(bus, 4, 5)
            assert count(bus, "database_rewinds") == 1
            # A running relay may notice the restore only when it records the next batch.
            assert await read_history(gateway) in ([1, 2, 3, 4, 5, "gap"], [1, 2, 3, "gap", 4, 5])


@sqlite_only
@pytest.mark.parametrize(("failures", "expected"), [(1, [0, 1]), (2, ["gap", 1])])
async def test_a_resend_has_as_many_attempts_as_a_first_send(
    url, server, gateway, caplog, failures, expected
):
    errors = []

    async def audit(frames, send):
        if not errors or frames[0].envelope.id != "first":
            return await send(frames)
        return [errors.pop(), *[NotSent()] * (len(frames) - 1)]

    server.command("SAVE")
    live = LiveTransport(gateway)
    async with live_bus(url, live, middlewares=[Around(audit)], max_retries=2) as bus:
        await bus.publish(to_channels(0), id="first")
        await until_history(gateway, [0])
        await send(bus, 1)
        errors += [ValueError("the audit has failed")] * failures
        server.restart()
        await eventually(lambda: not errors)
        await until_history(gateway, expected)
    assert ("lost the event first" in caplog.text) == ("gap" in expected)


@sqlite_only
async def test_resent_events_pass_through_the_middleware(url, server, gateway):
    class Redact(Middleware):
        async def around_send(self, transport, frames, send):
            if transport != "live":
                return await send(frames)
            redacted = [replace(frame, body=frame.body.replace(b"7", b"0")) for frame in frames]
            return [(await send([frame]))[0] for frame in redacted]

    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway), middlewares=[Redact()]) as bus:
        await send(bus, 17, 27)
        server.restart()
        await until_history(gateway, [10, 20])


@pytest.mark.backends
@sqlite_only
@pytest.mark.parametrize("order", [1, -1])
async def test_a_rollback_between_redis_and_redis_cluster_resends_every_channel(
    url, server, order, caplog
):
    with redis_cluster() as cluster:
        first, second = [server.url, cluster.url][::order]
        await deploy(url, first, 0)
        await deploy(url, second, 1)
        await deploy(url, first, 2, [0, 1, 2])
        await deploy(url, first, 3, [0, 1, 2, 3])
    assert "older than the outbox's journal" not in caplog.text


async def test_switch_back_from_memory_broker_stores_one_gap(url, server):
    await deploy(url, server.url, 0)
    await deploy(url, "memory:", 1)
    await deploy(url, server.url, 2, [0, "gap", 2])
    await deploy(url, server.url, 3, [0, "gap", 2, 3])


@sqlite_only
async def test_http_relay_stores_gap_after_broker_switch(url, server, gateway):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        live = LiveTransport(url=f"http://127.0.0.1:{listener.getsockname()[1]}")
        async with live_bus(url, live) as bus:
            for number, broker in enumerate([server.url, "memory:", server.url]):
                node = Gateway(broker, allow_unauthenticated=True, drain_seconds=0)
                with serve_app(node, listener=listener.dup()):
                    await send(bus, number)
    await until_history(gateway, [0, "gap", 2])


@sqlite_only
async def test_denied_channel_does_not_stall_broker_switch(url, server, gateway):
    def authorize(request, channels):
        return Grant(publish="a", admin=True)

    await deploy(url, server.url, 0)
    await deploy(url, "memory:", 1)
    with serve_app(Gateway(server.url, authorize=authorize, drain_seconds=0)) as node:
        async with live_bus(url, LiveTransport(url=node)) as bus:
            await send(bus, 2)
    await until_history(gateway, [0, "gap", 2])


@sqlite_only
async def test_an_emptied_broker_leaves_no_gap_at_the_next_start(url, server, gateway):
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 0)
        server.command("FLUSHALL")
        await eventually(lambda: count(bus, "target_resets"))
        await send(bus, 1)
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await send(bus, 2)
        await until_history(gateway, [1, 2])


@sqlite_only
async def test_a_loss_without_checkpoints_leaves_a_gap(url, server, gateway, caplog):
    def authorize(request, channels):
        return Grant(publish=["**", channels[0]])  # fails for the status request

    with serve_app(Gateway(server.url, authorize=authorize, drain_seconds=0)) as node:
        async with live_bus(url, LiveTransport(url=node)) as bus:
            await send(bus, 0)
            server.command("SAVE")
            await send(bus, 1)
            server.restart()
            await until_history(gateway, [0, "gap"])
    assert caplog.text.count("the relay cannot repair") == 1


def rename(frame):
    return replace(frame, envelope=replace(frame.envelope, id=f"x-{frame.envelope.id}"))


async def in_renamed_pairs(frames, send):
    pairs = [list(map(rename, frames[start : start + 2])) for start in range(0, len(frames), 2)]
    return [result for pair in pairs for result in await send(pair)]


@sqlite_only
async def test_events_whose_ids_middleware_changes_are_sent_and_resent(url, server, gateway):
    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway), middlewares=[Around(in_renamed_pairs)]) as bus:
        await send(bus, *range(6))
        await until_history(gateway, list(range(6)))
        server.restart()
        await send(bus, 6)
        await until_history(gateway, list(range(7)))


@sqlite_only
async def test_repair_replaces_rewritten_event_with_gap(url, server, gateway):
    async def rewrite(frames, send):
        return await in_renamed_pairs(
            [replace(frame, body=frame.body + b" ") for frame in frames], send
        )

    server.command("SAVE")
    async with live_bus(url, LiveTransport(gateway), middlewares=[Around(rewrite)]) as bus:
        await send(bus, 0, 1, 2)
        await until_history(gateway, [0, 1, 2])
        server.restart()
        await until_history(gateway, ["gap"])


@sqlite_only
async def test_retry_with_new_id_skips_accepted_channel(url, server, gateway):
    async def randomize(frames, send):
        envelopes = [replace(frame.envelope, id=uuid4().hex) for frame in frames]
        return await send([replace(f, envelope=e) for f, e in zip(frames, envelopes, strict=True)])

    def authorize(request, channels):
        return Grant(publish="a", admin=True)

    with serve_app(Gateway(server.url, authorize=authorize, drain_seconds=0)) as node:
        live = LiveTransport(url=node)
        async with live_bus(url, live, middlewares=[Around(randomize)], max_retries=2) as bus:
            await bus.publish(to_channels(0, "a", "b"))
            await until_status(bus, dead=1)
    await until_history(gateway, [0])


@sqlite_only
async def test_copies_that_middleware_adds_are_sent(url, gateway):
    async def copy(frames, send):
        results = await send(frames)
        assert not any(await send(list(map(rename, frames))))
        return results

    async with live_bus(url, LiveTransport(gateway), middlewares=[Around(copy)]) as bus:
        await send(bus, 0, 1)
        await until_history(gateway, [0, 1, 0, 1])


@sqlite_only
async def test_gap_follows_middleware_redirect(url, gateway):
    async def redirect(frames, send):
        return await send([replace(frame, channels=("tenant.a",)) for frame in frames])

    async with live_bus(url, LiveTransport(gateway), middlewares=[Around(redirect)]) as bus:
        await bus.publish_batch([to_channels(0), to_channels(1, text="x" * 3000), to_channels(2)])
        await until_history(gateway, [0, "gap", 2], "tenant.a")
