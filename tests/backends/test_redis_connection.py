"""The Redis connection's states, parsing and flow control."""

import asyncio
import enum
from contextlib import asynccontextmanager, closing

import pytest
from redis.exceptions import InvalidResponse, NoScriptError, ResponseError

from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate.backends.redis import connection as module
from tidegate.backends.redis.client import RedisUrl
from tidegate.backends.redis.connection import NotSentError, PipelinedConnection


@asynccontextmanager
async def connect(url, **options):
    parsed, connection = RedisUrl.parse(url), PipelinedConnection(30, **options)
    running = asyncio.create_task(connection.run(parsed, parsed.addresses[0]))
    try:
        yield connection
    finally:
        connection.close(ConnectionError("the test has ended"))
        await running


async def test_replies_match_commands_across_errors_and_cancellation(redis_url):
    large = bytes(range(256)) * 4096
    async with connect(redis_url) as connection:
        await connection.wait_connected()
        commands = [("ECHO", "a"), ("ECHO", large), ("ECHO",), ("EVALSHA", "0" * 40, 0), ("PING",)]
        calls = [asyncio.create_task(connection.call(*command)) for command in commands]
        await asyncio.sleep(0)
        calls[0].cancel()
        _, echoed, invalid, missing, pong = await asyncio.gather(*calls, return_exceptions=True)
    assert (echoed, pong) == (large, b"PONG")
    assert (type(invalid), type(missing)) == (ResponseError, NoScriptError)


async def test_argument_types(redis_url):
    async with connect(redis_url) as connection:
        assert await connection.call("ECHO", bytearray(b"a\0b")) == b"a\0b"
        assert await connection.call("ECHO", enum.IntEnum("Limit", "ONE").ONE) == b"1"
        assert not connection.try_submit(("ECHO", []), pytest.fail)
        with pytest.raises(TypeError):
            await connection.call("ECHO", [])
        assert await connection.call("PING") == b"PONG"


@pytest.mark.slow
@pytest.mark.parametrize(("limit", "value"), [("_MAX_PENDING", 1), ("_MAX_UNSENT_BYTES", 1000)])
async def test_only_unwritten_commands_fail_as_not_sent(monkeypatch, limit, value):
    monkeypatch.setattr(module, limit, value)
    with redis_server() as redis:
        async with connect(redis.url) as connection:
            await connection.wait_connected()
            redis.freeze()
            written = asyncio.create_task(connection.call("ECHO", bytes(32 * 2**20)))
            await asyncio.sleep(0)
            with pytest.raises(NotSentError, match="too many commands"):
                await connection.call("PING")
            assert not connection.try_submit(("PING",), pytest.fail)
            redis.kill()
            with pytest.raises(ConnectionError) as raised:
                await written
            assert not isinstance(raised.value, NotSentError)
            with pytest.raises(NotSentError):
                await connection.call("PING")


async def test_close_when_answered_delivers_pending_replies(redis_url):
    async with connect(redis_url) as connection, connect(redis_url) as other:
        await connection.wait_connected()
        pending = asyncio.create_task(connection.call("BLPOP", "list", 0))
        await asyncio.sleep(0)
        connection.close_when_answered(ConnectionError("replaced"))
        await other.call("RPUSH", "list", "a")
        assert await pending == [b"list", b"a"]
        await eventually(lambda: connection.error)
        assert str(connection.error) == "replaced"


async def test_invalid_reply_closes_the_connection():
    async def respond(reader, writer):
        with closing(writer):
            await reader.readline()
            writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        async with connect(f"redis://127.0.0.1:{server.sockets[0].getsockname()[1]}") as connection:
            with pytest.raises(NotSentError, match="Protocol error"):
                await connection.call("PING")
        assert isinstance(connection.error, InvalidResponse)


@pytest.mark.slow
async def test_paused_listener_leaves_messages_in_redis_and_keeps_their_order():
    class Listener:
        paused = True

        def on_push(self, connection, push):
            if push[0] == b"smessage":
                while self.paused:
                    yield
                received.append(int(push[2]))

        def on_closed(self):
            pass

    received, listener = [], Listener()
    with redis_server("client-output-buffer-limit pubsub 0 0 0") as redis:
        async with connect(redis.url, listener=listener) as pubsub, connect(redis.url) as commands:
            await pubsub.wait_connected()
            pubsub.send("SSUBSCRIBE", "a")
            await pubsub.call("PING")
            for n in range(64):
                await commands.call("SPUBLISH", "a", (b"%d" % n).ljust(2**20))
            assert b" omem=0 " not in await commands.call("CLIENT", "LIST", "TYPE", "pubsub")
            listener.paused = False
            await eventually(lambda: len(received) == 64)
    assert received == list(range(64))
