"""Retention, contention and cluster state on NATS, beyond the broker contract."""

import asyncio
import json
import math
import time
from contextlib import AsyncExitStack

import pytest

from tests.support.nats_servers import nats_server
from tests.support.servers import eventually
from tidegate.backends.nats.connection import Connection
from tidegate.gateway.brokers.nats import NatsBroker, history
from tidegate.gateway.cluster.base import Member, Membership, NodeInfo, Revocation
from tidegate.gateway.wire.continuity import find
from tidegate.testing.broker_harness import assert_linked, read_all, requests_for, stored
from tidegate.testing.sinks import RecordingSink

pytestmark = pytest.mark.backends

STORE_ID = 1  # the message that every stream has


@pytest.fixture
def nats():
    with nats_server() as server:
        yield server


@pytest.fixture
async def brokers(nats):
    async with AsyncExitStack() as stack:
        running = [NatsBroker(nats.url, timeout=20) for _ in range(3)]
        for member in running:
            stack.push_async_callback(member.stop)
            await member.start(RecordingSink())
        yield running


@pytest.fixture
def broker(brokers):
    return brokers[0]


async def publish(broker, data="x", channel="a", **options):
    return stored(await broker.publish(requests_for(channel, [data], **options)))[0]


def read_state(nats):
    return nats.api("STREAM.INFO.tidegate_channels")["state"]


async def test_trimming_frees_storage_and_keeps_the_predecessor(nats, broker):
    results = [await publish(broker, size=300) for _ in range(590)]
    assert find(await broker.history("a"), results[-301].position) == 0
    results += [await publish(broker, size=300) for _ in range(10)]
    await eventually(lambda: read_state(nats)["messages"] == 300 + STORE_ID)
    for result, outcome in ((results[-301], 0), (results[-302], "ring_evicted")):
        page = await broker.history("a", after=result.position)
        assert (len(page.publications), find(page, result.position)) == (300, outcome)


async def test_expiry_counts_from_the_last_publish_and_frees_storage(nats, broker, monkeypatch):
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    results = []
    for _ in range(3):
        results.append(await publish(broker, "x" * 5000, ttl=100))
        now += 70
    assert len((await broker.history("a")).publications) == 3
    snapshot = await broker.put_snapshot("a", b"1", results[-1].position)
    now += 86_400
    page = await broker.history("a")
    assert [find(page, result.position) for result in results] == [
        "ring_evicted",
        "ring_evicted",
        0,
    ]
    assert read_state(nats)["bytes"] < 5000
    assert await broker.get_snapshot("a") == snapshot
    assert (await publish(broker)).prev == results[-1].position


async def test_idempotency_keys_expire(nats, broker):
    await publish(broker, idempotency_key="k", idempotency_ttl=1)
    await eventually(lambda: read_state(nats)["num_subjects"] == 1 + STORE_ID)
    assert not (await publish(broker, idempotency_key="k")).duplicate


async def test_a_record_deleted_from_the_middle_is_a_gap(nats, broker):
    results = [await publish(broker) for _ in range(3)]
    nats.api("STREAM.MSG.DELETE.tidegate_channels", seq=read_state(nats)["last_seq"] - 1)
    first, second = await read_all(broker, "a")
    assert (len(first.publications), find(second, results[0].position)) == (1, "ring_evicted")


@pytest.fixture
def reads(monkeypatch):
    """The requests for records of the channel "a"."""
    monkeypatch.setattr(history, "_NEAR_SECONDS", 0.019)  # a busy machine is not a distant one
    reads = []
    send = Connection.send

    async def record(self, message, reply=""):
        if ".GET." in message.subject and b'.log.a"' in message.data:
            reads.append(json.loads(message.data))
        await send(self, message, reply)

    monkeypatch.setattr(Connection, "send", record)
    return reads


@pytest.mark.parametrize(("size", "missed"), [(100, 1), (100, 3), (2, 3)])
async def test_a_short_replay_scans_no_other_channel(nats, broker, reads, size, missed):
    positions = []
    sequences = []
    for _ in range(4):
        stored(await broker.publish([requests_for(f"other:{n}", [1])[0] for n in range(700)]))
        positions.append((await publish(broker, size=size)).position)
        last = nats.api("STREAM.MSG.GET.tidegate_channels", last_by_subj="tidegate.channels.log.a")
        sequences.append(last["message"]["seq"])
    reads.clear()
    page = await broker.history("a", after=positions[-missed - 1])
    retained = min(size, missed)
    assert [event.position for event in page.publications] == positions[-retained:]
    assert [read["seq"] for read in reversed(reads[1:])] == sequences[-retained:-1]


@pytest.mark.parametrize(
    ("link_cost", "event_bytes", "count", "links"),
    [(500, 1, 50, 0), (1, 1, 50, 32), (1, 100_000, 4, 2)],
    ids=["dense", "long", "large"],
)
async def test_a_replay_limits_its_links(
    broker, reads, monkeypatch, link_cost, event_bytes, count, links
):
    monkeypatch.setattr(history, "_LINK_COST", link_cost)
    for _ in range(count):
        await publish(broker, "x" * event_bytes)
    reads.clear()
    assert len((await broker.history("a")).publications) == count
    assert ["batch" in read for read in reads[1:]].index(True) == links


async def test_a_replay_from_a_distant_server_follows_no_links(nats, broker, reads, monkeypatch):
    for _ in range(4):
        stored(await broker.publish([requests_for(f"other:{n}", [1])[0] for n in range(700)]))
        await publish(broker)
    send = Connection.send

    async def send_slowly(self, message, reply=""):
        await asyncio.sleep(0.02)
        await send(self, message, reply)

    monkeypatch.setattr(Connection, "send", send_slowly)
    distant = NatsBroker(nats.url, timeout=20)
    await distant.start(RecordingSink())
    try:
        reads.clear()
        assert len((await distant.history("a")).publications) == 4
    finally:
        await distant.stop()
    assert ["batch" in read for read in reads] == [False, True]


@pytest.mark.parametrize("damaged", [False, True])
async def test_links_give_the_same_pages_as_a_search(nats, broker, monkeypatch, damaged):
    bounds = [None, "", (await publish(broker)).position]
    await broker.remove_history("a")
    for turn in range(10):
        results = stored(await broker.publish(requests_for("a", range(1 + turn % 3), size=15)))
        bounds += [result.position for result in results]
        if turn == 5:
            middle = read_state(nats)["last_seq"]
        if turn % 3 == 0:  # a record without events
            await broker.put_snapshot("a", b"1", bounds[-1])
    if damaged:
        nats.api("STREAM.MSG.DELETE.tidegate_channels", seq=middle)

    async def read_pages(link_cost):
        monkeypatch.setattr(history, "_LINK_COST", link_cost)
        return [
            await broker.history("a", after=after, limit=n) for after in bounds for n in (2, 99)
        ]

    assert await read_pages(1) == await read_pages(4) == await read_pages(10**9)


async def test_a_cached_sequence_is_not_reused_in_a_new_stream(nats, brokers):
    await publish(brokers[0])
    nats.api("STREAM.DELETE.tidegate_channels")
    other = await publish(brokers[1])
    assert (await publish(brokers[0])).prev == other.position


async def test_competing_nodes_store_each_key_once(brokers):
    async def publish_all(broker, channel):
        return [await publish(broker, n, channel, idempotency_key=str(n)) for n in range(10)]

    runs = await asyncio.gather(
        *(publish_all(member, name) for member in brokers for name in "abc")
    )
    assert sum(not result.duplicate for run in runs for result in run) == 30
    for name in "abc":
        events = (await brokers[0].history(name)).publications
        assert len(events) == 10
        assert_linked(events, prev="")


async def test_busy_writer_does_not_starve_others(brokers):
    async def flood():
        while True:
            await publish(brokers[0])

    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(flood())
        for _ in range(10):
            result = await publish(brokers[1])
            await brokers[2].put_snapshot("a", b"1", result.position)
        task.cancel()


async def test_events_near_max_payload(broker):
    fits, exceeds = await broker.publish(requests_for("a", ["x" * (2**20 - 1100), "x" * 2**20]))
    assert (await broker.history("a")).publications[0].position == fits.position
    assert (exceeds.certain, "max_payload" in exceeds.error) == (True, True)


async def test_cluster_state_takes_long_names_and_large_messages(broker):
    entries = [Membership(f"user/{user}", Member("s", user)) for user in ("é" * 900, "a.* >#\n")]
    node = NodeInfo(id="n", name="n", since=0, streams=0, channels=0, draining=False)
    async with broker.open_cluster_stores() as (controller, presence, _):
        assert await presence.update("n", entries, present=True) == [1, 1]
        assert set(await presence.owned_by("n")) == set(entries)
        assert await presence.update("n", entries, present=False) == [0, 0]
        assert await presence.audit("n") == (True, set())
        assert await controller.heartbeat(node, 10) == [node]
        await controller.send(["n"], b"x" * 3_000_000)
        assert await controller.receive("n") == [b"x" * 3_000_000]


async def test_cluster_state_notices_a_restored_backup(nats, broker):
    async with broker.open_cluster_stores() as (controller, presence, revocations):
        assert await revocations.poll_revocations() is None
        for user in ("kept", "lost"):
            await presence.update("n", [Membership("a", Member(user, user))], present=True)
            await revocations.add_revocation(Revocation("user", user, math.inf))
            assert await revocations.poll_revocations() == [Revocation("user", user, math.inf)]
            assert await presence.audit("n") == (True, {"n"})
            await asyncio.to_thread(nats.back_up if user == "kept" else nats.restore)
        assert await controller.share_secret(b"a") == await controller.share_secret(b"b")
        assert await presence.audit("n") == (False, {"n"})
        assert await revocations.poll_revocations() is None
        assert await revocations.load_revocations() == [Revocation("user", "kept", math.inf)]


async def test_a_revocation_poll_notices_a_reused_sequence_number(nats, broker):
    kept, lost, new = (Revocation("user", user, math.inf) for user in ("kept", "lost", "new"))
    async with broker.open_cluster_stores() as (controller, _, revocations):
        secret = await controller.share_secret(b"a")
        await revocations.add_revocation(kept)
        assert await revocations.poll_revocations() is None
        await asyncio.to_thread(nats.back_up)
        await revocations.add_revocation(lost)
        assert await revocations.poll_revocations() == [lost]
        await asyncio.to_thread(nats.restore)
        assert await controller.share_secret(b"b") == secret
        await revocations.add_revocation(new)
        assert await revocations.poll_revocations() is None
