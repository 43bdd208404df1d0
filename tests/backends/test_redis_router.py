"""The connection policy, through each component that uses Redis."""

import asyncio
from contextlib import asynccontextmanager, closing, suppress
from types import SimpleNamespace

import httpx
import pytest

from tests.events.transports.durable.support import RedisBackend, item, make_bus, until
from tests.gateway.brokers.redis_support import running
from tests.integration.proxy import proxy_to
from tests.support.redis_servers import redis_sentinel, redis_server
from tidegate import Gateway, TidegateError
from tidegate.backends.redis.client import RedisUrl
from tidegate.backends.redis.router import RedisRouter
from tidegate.gateway import Grant
from tidegate.gateway.brokers.redis import RedisBroker


@asynccontextmanager
async def broker(url):
    async with Gateway(url) as gateway:
        yield lambda: gateway.publish("a", "tick")


@asynccontextmanager
async def cluster_state(url):
    async with RedisBroker(url).open_cluster_stores() as stores:
        yield lambda: stores.controller.send(["node"], b"message")


@asynccontextmanager
async def streams(url):
    async with make_bus(RedisBackend(SimpleNamespace(url=url))) as bus:
        yield lambda: bus.publish(item(1))


@pytest.fixture
async def proxy():
    """An endpoint whose open connections keep their server, as with DNS."""

    async def copy(reader, writer, link):
        with closing(writer), suppress(ConnectionError):
            while (data := await reader.read(65536)) and link.state != "reset on use":
                proxy.traffic += data
                if link.state != "silent":
                    writer.write(data)

    async def forward(reader, writer):
        proxy.links.append(link := SimpleNamespace(state="open"))
        with closing(writer):
            replies, commands = await asyncio.open_connection("127.0.0.1", proxy.server.port)
            await asyncio.gather(copy(reader, commands, link), copy(replies, writer, link))

    tasks = []
    with redis_server() as server:
        async with await asyncio.start_server(
            lambda *pair: tasks.append(asyncio.create_task(forward(*pair))), "127.0.0.1", 0
        ) as listener:
            url = f"redis://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            proxy = SimpleNamespace(url=url, server=server, links=[], traffic=bytearray())
            yield proxy
            await asyncio.gather(*tasks, return_exceptions=True)


async def succeeds(write):
    with suppress(TidegateError):
        await write()
        return True


@pytest.mark.parametrize("component", [broker, cluster_state, streams])
async def test_read_only_server_is_reported_and_replaced(proxy, component):
    with redis_server() as successor:
        async with component(proxy.url) as write:
            await write()
            proxy.server.command("REPLICAOF", "127.0.0.1", successor.port)
            with pytest.raises(TidegateError, match=r"READONLY|LOADING"):
                await write()
            proxy.server = successor
            await until(lambda: succeeds(write))


@pytest.mark.slow
async def test_dns_failover_lets_pending_writes_finish(proxy):
    def write(*command):
        return router.execute(0, "write", lambda connection: connection.call(*command))

    router = RedisRouter(RedisUrl.parse(proxy.url), [0], timeout=30)
    with redis_server() as successor, redis_server() as frozen:
        try:
            await write("PING")
            frozen.freeze()  # As its replica, the old primary never starts loading.
            proxy.server.command("REPLICAOF", "127.0.0.1", frozen.port)
            proxy.server = successor
            slow = ("XREAD", "BLOCK", 200, "STREAMS", "none", "$")
            assert await asyncio.gather(write("INCR", "n"), write(*slow)) == [1, None]
        finally:
            await router.close()
        assert successor.command("GET", "n") == b"1"


@pytest.mark.parametrize(
    "state", ["reset on use", pytest.param("silent", marks=pytest.mark.backends)]
)
async def test_broken_idle_connections_are_replaced(proxy, state):
    async with broker(proxy.url) as a, cluster_state(proxy.url) as b, streams(proxy.url) as c:
        await asyncio.gather(a(), b(), c())
        await asyncio.sleep(1.1)  # the idle time after which a write checks its connection
        for link in proxy.links:
            link.state = state
        if state == "silent":
            await asyncio.gather(*map(succeeds, (a, b, c)))
            await until(lambda: succeeds(lambda: asyncio.gather(a(), b(), c())))
        else:
            await asyncio.gather(a(), b(), c())


@pytest.mark.slow
async def test_fail_fast_mode_expires_after_a_timeout():
    with redis_server() as server, proxy_to(("127.0.0.1", server.port)) as proxy:
        router = RedisRouter(RedisUrl.parse(proxy.url.replace("http", "redis")), [0], timeout=2)
        try:
            proxy.silence()
            with pytest.raises(TidegateError):
                await router.execute(0, "write", lambda connection: connection.call("PING"))
            await asyncio.sleep(5)  # for the retry's connection to time out, and that to be old
            proxy.up()
            proxy.stall()
            asyncio.get_running_loop().call_later(0.3, proxy.flow)
            assert await router.execute(0, "write", lambda connection: connection.call("PING"))
        finally:
            await router.close()


async def test_health_check_script_declares_a_key(proxy):
    async with running(proxy.url) as started:
        proxy.traffic.clear()
        assert await started.heads([]) == {}
        assert b"tidegate:{0}:" in proxy.traffic


@pytest.mark.backends
async def test_wait_replicas_acknowledges_only_replicated_events():
    with redis_sentinel() as redis:
        url = f"{redis.url}?wait_replicas=1"
        async with broker(url) as a, streams(url) as b:
            await asyncio.gather(*(write() for write in (a, b) * 20))
            for key in ("tidegate:{0}:history:a", "tidegate:events:item"):
                assert redis.replica.command("XLEN", key) == 20
            redis.replica.freeze()
            for error in await asyncio.gather(a(), b(), return_exceptions=True):
                assert "0 replicas confirmed" in str(error)
            redis.replica.thaw()
            await asyncio.gather(a(), b())


@pytest.mark.slow
async def test_tickets_stay_valid_when_a_node_starts_after_flushall():
    async def authorize(request, channels):
        return Grant(user="ada", subscribe=("a",)) if "x-user" in request.headers else None

    def client(node):
        return httpx.AsyncClient(transport=httpx.ASGITransport(node), base_url="http://127.0.0.1")

    async def issue(node):
        reply = await client(node).post(
            "/v1/tickets", json={"channels": ["a"]}, headers={"x-user": "a"}
        )
        return {"channel": "a", "ticket": reply.json()["ticket"]}

    async def accepts(node, query):
        return (await client(node).head("/v1/stream", params=query)).status_code == 200

    with redis_server() as redis:
        async with Gateway(redis.url, authorize=authorize) as old:
            first = await issue(old)
            redis.command("FLUSHALL")
            async with Gateway(redis.url, authorize=authorize) as new:
                second = await issue(new)
                await until(lambda: accepts(new, first))
                assert await accepts(old, first)
                assert await accepts(new, second)
