import asyncio
import os
import socket

import pytest

from tests.stream.engine.pairs import BOTH_WRITES, clients_of, feed_of, filled
from tests.support.servers import eventually
from tidegate.stream.engine import Engine, connection


@pytest.fixture(params=BOTH_WRITES["argvalues"], ids=BOTH_WRITES["ids"])
async def engine(request, monkeypatch):
    monkeypatch.setattr(connection, "write_each", request.param)
    return Engine(asyncio.get_running_loop())


def publish_while_it_breaks(channel, client):
    """Make the write to a client fail before the engine is notified of its disconnect."""
    with socket.socket(fileno=os.dup(client.record.fd)) as sock:
        channel.publish("n")
        sock.shutdown(socket.SHUT_WR)


async def test_every_stream_costs_one_write(engine):
    channel = filled()
    with clients_of(engine) as add:
        clients = [add(feed_of(channel)) for _ in range(70)]
        await eventually(lambda: engine.statistics().grouped == 70)
        channel.publish("n")
        for client in clients:
            await client.until(lambda c: c.ids == [1])
        assert engine.statistics().writes == 70


async def test_reset_connection_does_not_stop_the_sweep(engine):
    channel = filled()
    with clients_of(engine) as add:
        clients = [add(feed_of(channel)) for _ in range(9)]
        await eventually(lambda: engine.statistics().grouped == 9)
        # Unread bytes make the close a reset: the write itself fails.
        channel.publish("n")
        await clients[8].until(lambda c: c.ids == [1])
        clients[4].sock.close()
        channel.publish("n")
        del clients[4]
        for client in clients:
            await client.until(lambda c: c.ids == [1, 2])
        await eventually(lambda: engine.statistics().streams == 8)


async def test_blocked_heartbeat_ungroups_the_stream(engine):
    channel = filled(max_queued=10_000, max_queued_bytes=10**9)
    with clients_of(engine) as add:
        others = [add(feed_of(channel)) for _ in range(2)]
        slow = add(feed_of(channel), buffer=4096)
        await eventually(lambda: engine.statistics().grouped == 3)
        beat = b":" + b"x" * 2000 + b"\n\n"
        while not slow.record.full:
            slow.record.group.write_to(slow.record, b"%x\r\n%b\r\n" % (len(beat), beat))
        assert engine.statistics().grouped == 2
        channel.publish("n")
        for client in (*others, slow):
            await client.until(lambda c: c.ids == [1])


async def test_close_from_end_callback_loses_no_event(engine):
    channel = filled()
    with clients_of(engine) as add:
        others = []

        def on_end():
            others[2].record.close_gracefully(b"event: bye\ndata: {}\n\n", 1.0)

        first = add(feed_of(channel), on_end=on_end)
        others += [add(feed_of(channel)) for _ in range(5)]
        await eventually(lambda: engine.statistics().grouped == 6)
        publish_while_it_breaks(channel, first)
        for client in others:
            await client.until(lambda c: c.ids == [1])
        await others[2].until(lambda c: c.types == ["n", "bye"])


async def test_externally_closed_descriptor_ends_only_its_stream(engine, caplog):
    channel = filled()
    with clients_of(engine) as add:
        clients = [add(feed_of(channel)) for _ in range(5)]
        await eventually(lambda: engine.statistics().grouped == 5)
        cut, swept = clients[1].record, clients[3].record
        os.close(cut.fd)
        cut.disconnect()
        assert "already closed by other code" in caplog.text
        # The next descriptors are the same numbers again.
        first, other = socket.socketpair()
        with first, other:
            os.close(swept.fd)
            channel.publish("n")
            for client in (clients[0], clients[2], clients[4]):
                await client.until(lambda c: c.ids == [1])
            for stranger in (first, other):
                with pytest.raises(BlockingIOError):
                    stranger.recv(100, socket.MSG_DONTWAIT)
        assert engine.statistics().streams == 3


async def test_failing_end_callback_is_isolated(engine, caplog):
    channel = filled()
    with clients_of(engine) as add:
        first = add(feed_of(channel), on_end=lambda: 1 / 0)
        others = [add(feed_of(channel)) for _ in range(5)]
        await eventually(lambda: engine.statistics().grouped == 6)
        publish_while_it_breaks(channel, first)
        for client in others:
            await client.until(lambda c: c.ids == [1])
        assert "ZeroDivisionError" in caplog.text
