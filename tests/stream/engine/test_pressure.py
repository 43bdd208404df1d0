import asyncio
import logging

import pytest

from tests.stream.engine.pairs import clients_of, feed_of, filled
from tests.support.servers import eventually
from tidegate.stream.engine import Engine, SharedFeed
from tidegate.stream.engine.pressure import MAX_BACKLOG_BYTES, largest

BIG = "x" * 20_000


class Waits:
    def __init__(self, waiting_bytes):
        self.waiting_bytes = waiting_bytes


@pytest.mark.parametrize(
    ("sizes", "cut"),
    [
        ([], []),
        ([10, 20, 30], []),
        ([10, 20, 31], [31]),
        ([50, 10, 40, 20], [50, 40]),
        ([100, 1, 1], [100]),
        ([61], [61]),
    ],
)
def test_largest_backlogs_are_selected(sizes, cut):
    assert [waiter.waiting_bytes for waiter in largest(map(Waits, sizes), 60)] == cut


async def stalled(add, channel, **options):
    client = add(feed_of(channel, max_queued=1000), buffer=4096, **options)
    await eventually(lambda: client.record.group is None)
    while client.record.blocked is None:
        channel.publish("n", BIG)
        await asyncio.sleep(0.001)
    return client


async def test_node_overflow_evicts_the_largest_backlog(caplog):
    caplog.set_level(logging.WARNING, "tidegate.stream")
    engine = Engine(asyncio.get_running_loop())
    assert engine.pressure.max_backlog_bytes == MAX_BACKLOG_BYTES
    engine.pressure.max_backlog_bytes = 1_000_000
    with clients_of(engine) as add:
        first, second = filled(max_queued=1000), filled(max_queued=1000)
        small, large = await stalled(add, first), await stalled(add, second)
        for _ in range(20):
            first.publish("n", BIG)
        engine.pressure.enforce()
        await asyncio.sleep(0)
        assert small.record.waiting_bytes > 400_000
        for _ in range(40):
            second.publish("n", BIG)
        engine.pressure.enforce()
        await eventually(lambda: second.statistics().evicted)
        await large.until(lambda c: c.over)
        assert large.types[-1] == "client_evicted"
        assert b'"reason":"node_bytes_overflow"' in large.body
        assert large.record.waiting_bytes == 0
        assert first.statistics().evicted == 0
        await small.until(lambda c: c.ids == list(range(1, first.last_event_id + 1)))
    said = [record for record in caplog.records if record.name == "tidegate.stream"]
    assert len(said) == 1


async def test_asgi_streams_count_toward_the_limit():
    engine = Engine(asyncio.get_running_loop())
    engine.pressure.max_backlog_bytes = 100_000
    channel = filled()
    shared = SharedFeed(engine, feed_of(channel))
    for _ in range(4):
        channel.publish("n", BIG)
    engine.pressure.enforce()
    assert not shared.evicted
    for _ in range(4):
        channel.publish("n", BIG)
    assert shared.waiting_bytes > 160_000
    # By itself, within a second.
    await eventually(lambda: shared.evicted)
    assert shared.waiting_bytes == 0
    shared.abort()


async def test_no_pressure_timer_without_backlog():
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        channel = filled()
        client = add(feed_of(channel))
        channel.publish("n")
        await client.until(lambda c: c.ids == [1])
        assert engine.pressure._timer is None
