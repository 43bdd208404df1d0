import asyncio

from tests.stream.engine.pairs import clients_of, feed_of, filled
from tests.support.servers import eventually
from tidegate.stream.engine import Engine


async def test_timer_failure_spares_other_heartbeats(caplog):
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        clients = [add(feed_of(filled()), heartbeat=0.1) for _ in range(40)]
        clients[3].record.options = None
        del clients[3]
        for client in clients:
            await client.until(lambda c: c.body.count(b": hb\n\n") >= 2)
        assert engine.statistics().streams == 39
        assert caplog.text.count("a stream failed") == 1


async def test_failing_end_callback_spares_other_streams(caplog):
    engine = Engine(asyncio.get_running_loop())
    with clients_of(engine) as add:
        channel = filled()
        clients = [
            add(feed_of(channel), on_end=(lambda: 1 / 0) if n == 7 else None) for n in range(20)
        ]
        await eventually(lambda: engine.statistics().grouped == 20)
        channel.close()
        for number, client in enumerate(clients):
            await client.until(lambda c: c.over)
            assert number == 7 or client.raw.endswith(b"0\r\n\r\n")
        assert caplog.text.count("an end callback of stream") == 1
