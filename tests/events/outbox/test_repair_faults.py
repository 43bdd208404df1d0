"""A second fault during a repair, and faults of a single shard."""

import asyncio
import sqlite3
from contextlib import closing

import pytest

from tests.events.outbox.repairs import Around, count, send
from tests.events.outbox.shards import Shard, ShardedTarget
from tests.events.outbox.support import Calls, live_bus, sql, sqlite_only, to_channels, until_status
from tests.support.servers import eventually
from tidegate.events import Permanent, TransportUnavailable

pytestmark = sqlite_only


class StreamTarget(ShardedTarget):
    has_channels = False


class TargetWithoutCheckpoints(ShardedTarget):
    async def read_checkpoints(self, _source):
        return []


async def relay(url, target, *numbers, **settings):
    """Run a relay until it has sent these events as one batch."""
    async with live_bus(url, target, **settings) as bus:
        await send(bus, *numbers)


async def send_and_lose(url, target, *numbers, **settings):
    backup = target.back_up()
    await relay(url, target, *numbers, **settings)
    target.shards = backup


async def test_a_repair_repeats_nothing_in_the_shard_that_lost_nothing(url):
    target = ShardedTarget(2)
    backup = target.back_up()
    async with live_bus(url, target) as bus:
        await bus.publish_batch([to_channels(n, "a", "d") for n in (1, 2)])
        await until_status(bus, backlog=0)
        await bus.publish(to_channels(3, "a", "d"))
        await until_status(bus, backlog=0)
    target.shards[0].idempotency_keys.clear()
    target.shards[1] = backup[1]
    async with live_bus(url, target):
        await target.until_history([1, 2, 3])
    assert target.history("d") == [1, 2, 3]


async def test_an_event_that_is_refused_in_a_repair_becomes_a_gap_alone(url):
    target = ShardedTarget()
    await send_and_lose(url, target, 1, 2, 3)
    target.refusals[2] = [Permanent("too large")] * 100
    async with live_bus(url, target) as bus:
        await target.until_history([1, "gap", 3])
        assert count(bus, "unrecoverable") == 1


async def test_an_outage_during_a_repair_leaves_no_gap(url):
    target = ShardedTarget()
    await send_and_lose(url, target, 1, 2, 3)
    target.refusals[2] = [TransportUnavailable("down")]
    await relay(url, target, 4)
    assert target.history() == [1, 2, 3, 4]


async def test_a_repair_repeats_a_gap_that_failed(url):
    target = ShardedTarget()
    await send_and_lose(url, target, 1, completed_ttl=0)
    target.refusals["gap"] = [TransportUnavailable("down")]
    calls = Calls()
    await relay(url, target, 2, middlewares=[calls])
    assert target.history() == ["gap", 2]
    assert calls.sizes == [1]  # the repair has no events, and middleware gets no empty batch


async def test_a_repair_of_a_stream_logs_the_events_that_are_gone(url, caplog):
    target = StreamTarget()
    await send_and_lose(url, target, 1, completed_ttl=0)
    await relay(url, target, 2)
    assert target.history("") == [2]
    assert "has lost events that the outbox no longer has" in caplog.text


async def test_a_repair_without_any_journal_is_reported_and_ends(url, caplog):
    target = ShardedTarget()
    await send_and_lose(url, target, 1)
    await sql(url, "DELETE FROM tidegate_outbox_journal")
    await relay(url, target, 2)
    assert target.history() == [2]
    assert "older than the outbox's journal" in caplog.text


async def test_a_stopping_relay_leaves_the_rest_of_a_repair_to_the_next(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.checkpoint_sender._REPAIR_ENTRIES", 1)
    target = ShardedTarget()
    await send_and_lose(url, target, *range(100))

    async def slowly(frames, deliver):
        await asyncio.sleep(0.05)
        return await deliver(frames)

    async with live_bus(url, target, middlewares=[Around(slowly)]) as bus:
        await eventually(target.history)
        await bus.stop(60)
    assert len(target.history()) < 100
    monkeypatch.undo()
    await relay(url, target, 100)
    assert target.history() == list(range(101))


async def test_a_row_is_not_dead_before_its_gap_is_stored(url, monkeypatch, caplog):
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._MAX_PAUSE", 0.05)
    target = ShardedTarget()
    target.refusals = {1: [Permanent("too large")] * 100, "gap": [TransportUnavailable("down")]}
    await relay(url, target, 1, 2)
    assert target.history() == ["gap", 2]
    assert caplog.text.count("was not handled: too large") == 1


async def test_a_gap_that_is_refused_for_good_is_logged_and_holds_nothing_back(url, caplog):
    target = ShardedTarget()
    target.refusals = {1: [Permanent("denied")], "gap": [Permanent("denied")]}
    await relay(url, target, 1, 2)
    assert target.history() == [2]
    assert "Clients get no resync for dead row 1" in caplog.text


async def test_a_gap_for_a_switch_of_brokers_is_repeated_if_it_fails(url):
    target = ShardedTarget()
    await relay(url, target, 1)
    await relay(url, TargetWithoutCheckpoints(), 2)
    target.refusals["gap"] = [TransportUnavailable("down")]
    await relay(url, target, 3)
    assert target.history() == [1, "gap", 3]


async def test_a_gateway_ends_its_streams_if_another_has_relayed_unnoticed(url):
    target = ShardedTarget()
    async with live_bus(url, target) as bus:
        await send(bus, 1)
        target.refusals[2] = [TransportUnavailable("down")]
        await send(bus, 2)
        assert target.standbys == []

        # What another relay leaves behind after it has replaced this one during a freeze.
        await sql(url, "UPDATE tidegate_outbox_target SET destination = 'other'")
        await sql(url, "DELETE FROM tidegate_outbox_relay")
        await send(bus, 3)
    assert target.standbys == ["Another gateway has relayed the outbox."]


async def test_after_a_change_of_broker_no_shard_gets_events_before_the_first_is_read(url, caplog):
    cluster = ShardedTarget(2)
    await relay(url, cluster, 1)
    await relay(url, ShardedTarget(), 2)
    cluster.shards[0].is_reachable = False
    async with live_bus(url, cluster) as bus:
        await bus.publish(to_channels(3))
        await eventually(
            lambda: "first shard is unreachable" in caplog.text or 3 in cluster.history()
        )
        cluster.shards[0].is_reachable = True
        await cluster.until_history([1, 2, 3])


async def test_rows_for_an_unreachable_shard_step_aside_at_once(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._LONG_OUTAGE", 3600)
    target = ShardedTarget(2)
    target.shards[1].is_reachable = False
    async with live_bus(url, target, batch_size=1) as bus:
        await bus.publish_batch([to_channels(1), to_channels(2), to_channels(3, "d")])
        await target.until_history([3], "d")
        target.shards[1].is_reachable = True
        await target.until_history([1, 2])


async def test_an_emptied_gateway_is_reported_without_advice_to_replay(url, caplog):
    target = ShardedTarget()
    await relay(url, target, 1)
    target.shards = [Shard()]
    await relay(url, target, 2)
    assert "is new or was emptied" in caplog.text
    assert "outbox replay" not in caplog.text


@pytest.mark.parametrize("lost", [[2], [2, 3, 4]], ids=["one batch", "several"])
async def test_a_restored_database_is_reported_and_later_losses_are_repaired(url, lost, caplog):
    target = ShardedTarget()
    await relay(url, target, 1)
    database = sqlite3.connect(url.removeprefix("sqlite:///"), timeout=30)
    with closing(database), closing(sqlite3.connect(":memory:")) as backup:
        database.backup(backup)
        await relay(url, target, *lost, batch_size=1)
        backup.backup(database)
    async with live_bus(url, target, relay=False) as bus:
        await bus.publish(to_channels(5))  # it reuses the id of a lost row

    shards = target.back_up()
    async with live_bus(url, target) as bus:
        await eventually(lambda: "the database was restored" in caplog.text)
        await until_status(bus, backlog=0)
    target.shards = shards
    await relay(url, target, 6)
    assert target.history() == [1, *lost, 5, 6]
