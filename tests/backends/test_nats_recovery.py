"""Full stores, account limits, restores and restarts on NATS."""

import asyncio
import shutil
import time
from contextlib import asynccontextmanager, suppress

import pytest

from tests.events.transports.durable.support import (
    NatsBackend,
    drained,
    groups,
    item,
    make_bus,
    record,
    until,
)
from tests.support.nats_servers import ACCOUNTS, nats_server
from tidegate import Gateway
from tidegate.errors import BrokerUnavailable, TidegateError
from tidegate.events import RawEvent, Retry
from tidegate.gateway.brokers.base import PublishError, PublishResult
from tidegate.gateway.brokers.nats import NatsBroker
from tidegate.testing.broker_harness import requests_for, stored
from tidegate.testing.sinks import RecordingSink

pytestmark = pytest.mark.backends

LARGE = "x" * 100_000
EVENTS = "store/jetstream/APP/streams/tidegate_events"


@pytest.fixture
def nats():
    with nats_server() as server:
        yield server


def limit(nats, *, server="", account="jetstream: enabled"):
    """Restart a server with other limits."""
    path = nats.folder / "nats.conf"
    text = path.read_text().replace(ACCOUNTS, ACCOUNTS.replace("jetstream: enabled", account))
    path.write_text(text.replace("store_dir:", f"{server}\nstore_dir:"))
    nats.restart()


@pytest.fixture(params=["server", "account", "stream"])
def small(request, nats):
    if request.param == "server":
        limit(nats, server="max_file_store: 2MB")
    elif request.param == "account":
        limit(nats, account="jetstream: {max_file: 2MB}")
    else:
        nats.url += "?max_bytes=2000000"
    return nats


@pytest.fixture
def clock(monkeypatch):
    """Append seconds to advance the wall clock."""
    steps, real = [], time.time
    monkeypatch.setattr(time, "time", lambda: real() + sum(steps))
    return steps


@asynccontextmanager
async def open_broker(nats, sink=None, seconds=20):
    broker = NatsBroker(nats.url, timeout=seconds)
    await broker.start(sink or RecordingSink())
    try:
        yield broker
    finally:
        await broker.stop()


async def persist(call, *args, **options):
    async def attempt():
        with suppress(TidegateError):
            return [await call(*args, **options)]

    return (await until(attempt))[0]


async def publish(broker, channel, data, **options):
    [result] = await broker.publish(requests_for(channel, [data], **options))
    if isinstance(result, PublishError):
        raise BrokerUnavailable(result.error)
    return result


def list_subjects(nats, stream, pattern):
    info = nats.api(
        f"STREAM.INFO.tidegate_{stream}", subjects_filter=f"tidegate.{stream}.{pattern}"
    )
    return info["state"].get("subjects", {})


@pytest.mark.parametrize("channels", [1, 30])
async def test_a_new_node_frees_a_store_full_of_expired_history(small, clock, channels):
    async with open_broker(small) as broker:
        with pytest.raises(BrokerUnavailable, match="resource|maximum bytes"):  # noqa: PT012, RUF043
            for number in range(30):
                await publish(broker, f"c{number % channels}", LARGE, ttl=100)
        heads = await broker.heads([f"c{number % channels}" for number in range(15)])
    clock.append(101)
    async with Gateway(small.url), open_broker(small) as broker:
        for _ in range(15):
            await persist(publish, broker, "new", LARGE)
        await until(lambda: len(list_subjects(small, "channels", "log.*")) > len(heads))
        assert await broker.heads(heads) == heads


async def test_a_batch_that_fills_the_server_is_neither_lost_nor_left_open(nats):
    limit(nats, server="max_file_store: 1000000, limits { batch { max_inflight_per_stream: 1 } }")
    batch = [requests_for("a", [n], idempotency_key=str(n))[0] for n in range(100)]
    async with open_broker(nats, seconds=3) as broker:
        await publish(broker, "filler", "x" * 990_000)
        assert not any(isinstance(result, PublishResult) for result in await broker.publish(batch))
        assert list_subjects(nats, "channels", "key.>")
        nats.api("STREAM.PURGE.tidegate_channels", filter="tidegate.channels.log.filler")
        stored(await broker.publish(batch))
        assert all(result.duplicate for result in await broker.publish(batch))
        assert len((await broker.history("a")).publications) == 100


async def test_idle_channels_are_deleted_without_server_timers(nats, clock):
    async with open_broker(nats) as broker:
        for _ in range(100):
            result = await publish(broker, "idle", 1, size=1)
            await broker.put_snapshot("idle", b"1", result.position)
        await publish(broker, "kept", 1, ttl=10**9)
        clock.append(10**8)
        await until(lambda: not list_subjects(nats, "channels", "*.idle"))
        assert len((await broker.history("kept")).publications) == 1
    nats.process.terminate()
    nats.process.wait(30)
    [timers] = nats.folder.glob("store/**/tidegate_channels/msgs/thw.db")
    assert int.from_bytes(timers.read_bytes()[1:9], "little") == 1  # the sweep's lease


async def test_a_full_store_drops_only_handled_events(small):
    backend = NatsBackend(small)
    away, bus = make_bus(backend), make_bus(backend)
    record(away, "away", "rare.*")
    seen, _ = record(bus), record(bus, pattern="rare.one")
    async with away:
        pass
    async with bus:
        await bus.publish_batch([RawEvent("rare.one", "unread"), RawEvent("no_group", 0)])
        for number in range(45):
            await persist(bus.publish, item([number, LARGE]), key="k")
        await until(lambda: len(seen) == 45)
    assert list_subjects(small, "events", "*.no_group")
    async with make_bus(backend) as back:
        late = record(back, "away", "rare.*")
        await until(lambda: late == ["unread"])


async def test_a_failing_event_does_not_keep_a_store_full(small):
    bus, full = make_bus(NatsBackend(small)), asyncio.Event()

    async def handler(data):
        if data[0] == "fails":
            await full.wait()
            raise ConnectionError

    bus.subscribe("item", handler, group="g", retry=Retry(attempts=2, base=0))
    async with bus:
        if "max_bytes" not in small.url:
            bucket = "STREAM.INFO.KV_tidegate_attempts"
            await until(lambda: small.api(bucket)["state"]["bytes"] > 500_000)
        with pytest.raises(TidegateError, match="cannot store more"):  # noqa: PT012
            for name in ("fails", *range(30)):
                await bus.publish(item([name, LARGE]))
        full.set()
        await persist(bus.publish, item(["later", LARGE]))
        await drained(bus)
    assert len(list_subjects(small, "dead", ">")) == 1


async def test_a_hosted_account(nats):
    limit(
        nats,
        server="limits { max_request_batch: 3, batch { max_msgs: 20 } }",
        account="jetstream: {max_file: 64MB, max_bytes_required: true, max_ack_pending: 10}, "
        "limits: {max_payload: 128KB, max_subscriptions: 20}",
    )
    bus, sink, names = make_bus(NatsBackend(nats)), RecordingSink(), [f"c{n}" for n in range(40)]
    seen, delivered = record(bus, concurrency=32), []
    sink.on_publication = lambda channel, _: delivered.append(channel)
    async with bus, Gateway(nats.url), open_broker(nats, sink) as broker:
        await bus.publish_batch(map(item, range(60)), key="k")
        await until(lambda: seen == list(range(60)))
        with pytest.raises(TidegateError, match="max_payload"):
            await publish(broker, "a", LARGE * 2)
        await persist(broker.subscribe, names)
        stored(await broker.publish(requests_for("other", [LARGE] * 3)))
        batch = [requests_for("c39", [n], idempotency_key=str(n))[0] for n in range(50)]
        stored(await broker.publish(batch))
        await until(lambda: delivered == ["c39"] * 50)


async def test_errors_give_the_reason_without_the_address(nats):
    limit(nats, account="jetstream: enabled, limits: {max_connections: 1}")
    async with open_broker(nats, seconds=3) as broker:
        with pytest.raises(BrokerUnavailable, match=r"(?i)maximum account active connections"):
            await NatsBroker(nats.url).start(RecordingSink())
        nats.kill()

        async def is_refused():
            [result] = await broker.publish(requests_for("a", [1]))
            assert str(nats.port) not in result.error
            return "Connection refused" in result.error

        await until(is_refused)


async def test_a_retired_group_is_removed_and_old_events_are_trimmed(nats, caplog):
    backend = NatsBackend(nats)
    old = make_bus(backend)
    new = make_bus(backend, idle_group_retention=0.1, idle_group_sweep_interval=0.1, max_age=0.1)
    record(old, "old")
    record(new, "new")
    async with old:
        pass
    async with make_bus(backend) as bus:
        await bus.publish(item(1))
    async with new:
        await until(lambda: not list_subjects(nats, "events", ">"))
        assert [group["name"] for group in await groups(new)] == ["new"]
    assert caplog.text.count("Removed the idle group") == caplog.text.count("with 1 unread") == 1


async def test_a_retry_delay_and_the_attempts_survive_restarts(nats, clock):
    calls, backend = [], NatsBackend(nats)

    async def handler(data):
        calls.append(data)
        if data == "fails":
            raise ConnectionError

    for restart in range(3):
        bus = make_bus(backend)
        bus.subscribe("item", handler, group="g", concurrency=2, retry=Retry(attempts=2, base=600))
        clock.append(3600 * (restart == 2))
        async with bus:
            await bus.publish(item("fails"), id="once", key="a")
            await bus.publish(item(restart), key="b")
            await until(lambda: restart in calls)  # noqa: B023
            if restart == 2:
                await drained(bus)
    assert [call for call in calls if call != 2] == ["fails", 0, 1, "fails"]


async def test_a_retry_in_one_worker_does_not_block_other_keys_in_a_new_one(nats):
    seen, (first, second) = [], (make_bus(NatsBackend(nats)) for _ in range(2))

    async def handler(data):
        seen.append(data)
        if data == "fails":
            raise ConnectionError

    for bus in (first, second):
        bus.subscribe("item", handler, group="g", concurrency=2, retry=Retry(base=600))
    async with first:
        await first.publish(item("fails"), key="held")
        for key in range(20):
            await first.publish(item(0), key=str(key))
        await until(lambda: seen.count(0) == 20)
        async with second:
            for key in range(20):
                await second.publish(item("later"), key="held")
                await second.publish_batch([item(1), item(1)], key=str(key))
            await until(lambda: seen.count(1) == 40)
    assert "later" not in seen


async def test_the_oldest_ticket_key_wins(nats):
    older, newer = b"created:1000000000000:z", b"created:2000000000000:a"
    async with NatsBroker(nats.url).open_cluster_stores() as (controller, _, _):
        for proposal, shared in ((newer, newer), (older, older), (newer, older), (b"a", older)):
            assert await controller.share_secret(proposal) == shared


@pytest.mark.parametrize("consumer", ["restored", "lost", "ahead"])
async def test_a_worker_misses_nothing_after_a_restore(nats, consumer):
    bus = make_bus(NatsBackend(nats), start_id="$")
    seen = record(bus)
    async with bus:
        nats.back_up()
        await bus.publish_batch(map(item, range(5)), key="k")
        await drained(bus)
        nats.process.terminate()
        nats.process.wait(30)
        copy = nats.folder / EVENTS.replace("store", "backup") / "obs"
        if consumer != "restored":
            shutil.rmtree(copy)
        if consumer == "ahead":
            shutil.copytree(nats.folder / EVENTS / "obs", copy)
        nats.restore()
        await persist(bus.publish_batch, [item(number) for number in range(5, 15)], key="k")
        await until(lambda: seen == list(range(15)))


async def test_a_consumer_ahead_of_its_stream_is_rewound_before_a_publish(nats):
    async with make_bus(NatsBackend(nats)) as bus:
        record(bus)
        await until(lambda: groups(bus))
    [info] = nats.api("CONSUMER.LIST.tidegate_events")["consumers"]
    name, config = f"tidegate_events.{info['name']}", info["config"] | {"opt_start_seq": 50}
    nats.api(f"CONSUMER.DELETE.{name}")
    ahead = nats.api(f"CONSUMER.CREATE.{name}", stream_name="tidegate_events", config=config)
    assert ahead["delivered"]["stream_seq"] == 49
    async with make_bus(NatsBackend(nats)) as bus:
        await bus.publish(item(1))
        seen = record(bus)
        await until(lambda: seen == [1])


async def test_a_lost_event_does_not_acknowledge_the_one_that_took_its_sequence(nats):
    bus, seen = make_bus(NatsBackend(nats)), []
    gates = {name: asyncio.Event() for name in ("lost", "new")}

    async def handler(data):
        seen.append(data)
        if data in gates:
            await gates[data].wait()

    async def is_one_pending():
        return [group["pending"] for group in await groups(bus)] == [1]

    bus.subscribe("item", handler, group="g", concurrency=2)
    async with bus:
        nats.back_up()
        await bus.publish(item("lost"), key="a")
        await until(lambda: seen)
        nats.restore()
        await persist(bus.publish, item("new"), key="b")
        await until(lambda: "new" in seen)
        gates["lost"].set()
        await bus.publish(item("last"), key="a")
        await until(lambda: "last" in seen)
        await until(is_one_pending)
        [info] = nats.api("CONSUMER.LIST.tidegate_events")["consumers"]
        gates["new"].set()
    assert info["ack_floor"]["consumer_seq"] == 0
