import asyncio
import gc
import sys
import weakref
from collections import deque
from pathlib import Path

import pytest

from tests.stream.engine.pairs import clients_of, feed_of, filled
from tests.support.servers import eventually
from tidegate.stream.engine import Engine, engine_of_loop
from tidegate.stream.feed import ChannelFeed


async def test_an_engine_without_streams_holds_no_descriptor_and_no_timer():
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        client = add(feed_of(filled()))
        assert engine._epoll is not None
        client.sock.close()
        await eventually(lambda: engine.statistics().streams == 0)
        assert engine._epoll is None
        assert engine._timer is None


class Broken(ChannelFeed):
    def frames(self):
        raise RuntimeError("broken")


class BreaksLater(ChannelFeed):
    broken = False

    def frames(self):
        if self.broken:
            raise RuntimeError("broken")
        return super().frames()


async def test_stream_failure_is_isolated(caplog):
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        channel = filled()
        other = add(feed_of(channel))
        client = add(Broken(channel.subscribe()))
        channel.publish("n")
        await other.until(lambda c: c.ids == [1])
        await client.until(lambda c: c.over)
        assert client.reset
        assert "a stream failed" in caplog.text


async def test_shared_feed_failure_resets_all_members(caplog):
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        channel = filled()
        leading = BreaksLater(channel.subscribe())
        clients = [add(leading), *[add(feed_of(channel)) for _ in range(4)]]
        await eventually(lambda: engine.statistics().grouped == 5)
        leading.broken = True
        channel.publish("n")
        for client in clients:
            await client.until(lambda c: c.over)
            assert client.reset


def test_loop_shutdown_resets_open_streams():
    channel = filled()
    kept = []

    async def run():
        adding = clients_of(engine_of_loop())
        add = adding.__enter__()
        # The sockets outlive the loop; the engine must not.
        kept.append((adding, add(feed_of(channel))))
        await eventually(lambda: engine_of_loop().statistics().streams == 1)

    asyncio.run(run())
    ((adding, client),) = kept
    assert client.read().reset
    assert channel.statistics().subscribers == 0
    adding.__exit__(None, None, None)


async def test_queue_processing_yields_to_the_loop():
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        channel = filled()
        clients = [add(feed_of(channel)) for _ in range(300)]
        await eventually(lambda: engine.statistics().grouped == 300)
        # A clock that runs a millisecond at each look: a slice has a few of them.
        ticks = iter(range(10**9))
        engine.now = lambda: next(ticks) / 1000
        channel.publish("n")
        turns = 0
        while engine._running:
            turns += 1
            await asyncio.sleep(0)
        assert turns >= 4
        for client in clients:
            await client.until(lambda c: c.ids == [1])


async def test_background_work_runs_and_logs_failure(caplog):
    engine = Engine(asyncio.get_running_loop())
    done = []

    async def work():
        done.append(1)
        raise RuntimeError("afterwards")

    engine.run_at_end(work)
    await eventually(lambda: "afterwards" in caplog.text)
    assert done == [1]


async def test_background_work_is_deferred_with_eager_tasks():
    loop = asyncio.get_running_loop()
    engine, done = Engine(loop), asyncio.Event()

    async def work():
        done.set()

    loop.set_task_factory(asyncio.eager_task_factory)
    try:
        engine.run_at_end(work)
        assert not done.is_set()
        await done.wait()
    finally:
        loop.set_task_factory(None)


async def test_background_work_joins_the_server_tasks():
    engine = Engine(asyncio.get_running_loop())
    proceed = asyncio.Event()
    tasks = set()
    engine.run_at_end(proceed.wait, tasks)
    (task,) = tasks
    proceed.set()
    await task
    assert not tasks


def test_closed_loop_is_garbage_collected():
    kept = []

    async def stream():
        kept.append(weakref.ref(asyncio.get_running_loop()))
        with clients_of(engine_of_loop()) as add:
            client = add(feed_of(filled()))
            await client.until(lambda c: c.record.feed is not None)

    asyncio.run(stream())
    gc.collect()
    assert kept[0]() is None


def descriptors():
    """Count the open descriptors."""
    return sum(1 for _ in Path("/proc/self/fd").iterdir())


def objects(*kinds):
    """Count the live objects of these types."""
    gc.collect()
    # isinstance() would evaluate lazy proxies such as Django's settings.
    return sum(issubclass(type(candidate), kinds) for candidate in gc.get_objects())


@pytest.mark.parametrize("shared", [True, False], ids=["one channel for all", "one for each"])
async def test_idle_stream_has_no_task_or_timer(shared):
    engine = Engine(asyncio.get_running_loop())
    options = {"max_age": 900.0, "with_token": True}
    with clients_of(engine) as add:
        channels = [filled()] * 100 if shared else [filled() for _ in range(100)]
        counts = []
        for half in (channels[:50], channels[50:]):
            begun = descriptors()
            clients = [add(feed_of(channel), **options) for channel in half]
            for channel in set(half):
                channel.publish("n")
            for client in clients:
                await client.until(lambda c: len(c.ids) == 1)
            await eventually(lambda: not engine._running)
            assert engine.statistics().grouped == (engine.statistics().streams if shared else 0)
            counts.append(objects(asyncio.Future, asyncio.Handle, asyncio.Queue, deque))
            # Of each the client has one as well.
            counts.append(descriptors() - begun)
        # What earlier tests have left may go meanwhile, or a timer come for all.
        assert counts[2] < counts[0] + 10
        assert counts[3] == 100
        assert sys.getsizeof(client.record) <= 256
