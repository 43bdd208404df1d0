"""``Gateway(retry_start=True)``: an application starts while its broker is down."""

import asyncio
import re
import socket
from contextlib import ExitStack

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI, Request

from tests.gateway.support import HeldBroker
from tests.recovery.faults import Nats, Redis, Server
from tests.support.redis_servers import HOST, redis_server
from tests.support.servers import eventually
from tidegate import Channel, EventBus, EventStream, Gateway, Live
from tidegate.errors import BrokerUnavailable, ConfigError, TidegateError
from tidegate.events import RawEvent
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Grant, Publishable
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.runs import Runs

STREAMS = "/own", "/local", "/gateway/v1/stream?channel=news"
ALL_BROKERS = pytest.mark.parametrize(
    "broker",
    [pytest.param(Server, id="postgres"), Redis, pytest.param(Nats, marks=pytest.mark.backends)],
    indirect=True,
)


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr("tidegate.gateway.service._RETRY_SECONDS", 0.05)


@pytest.fixture
async def broker(request):
    """A server behind a proxy, which the test can take down."""
    kind = getattr(request, "param", Redis)
    with ExitStack() as stack:
        if kind is Server:
            url = stack.enter_context(request.getfixturevalue("postgres").temporary_database())
            await upgrade(url)
            yield Server(stack, url)
        else:
            yield kind(stack, None)


def build_gateway(broker):
    def authorize(request, _channels):
        return Grant(user=request.headers["user"], subscribe=["news"])

    return Gateway(broker, retry_start=True, authorize=authorize)


async def request(gateway, path, *, user="ada", accept="*/*", json=None):
    app = FastAPI()
    app.mount("/gateway", gateway)

    @app.get("/{kind}")
    async def stream(kind: str, request: Request):
        place = gateway.place_of(request, Grant(user=user), ("news",))
        source = Channel() if kind == "local" else gateway.subscribe("news")
        return EventStream(source, request, place=None if kind == "plain" else place)

    method = "GET" if json is None else "POST"
    headers = {"user": user, "accept": accept}
    async with asyncio.timeout(60), httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        return await client.request(method, f"http://app{path}", headers=headers, json=json)


async def until_ready(gateway):
    await eventually(lambda: not gateway.health.faults(), 60)


async def read_history(gateway):
    return [event.type for event in (await gateway.history("news")).publications]


@ALL_BROKERS
async def test_calls_raise_until_the_broker_is_back(broker, caplog):
    broker.proxy.down()
    with pytest.raises(BrokerUnavailable):
        await Gateway(broker.url).__aenter__()
    async with build_gateway(broker.url) as gateway, Runs(gateway) as runs:
        (fault,) = gateway.health.faults()
        assert f":{broker.proxy.address[1]}" in fault.reason
        assert "has not started, and keeps trying" in caplog.text
        for call in (
            lambda: gateway.publish("news", "early"),
            lambda: gateway.subscribe("news").__aenter__(),
            lambda: gateway.history("news"),
            lambda: gateway.disconnect(user="ada"),
            lambda: gateway.unrevoke(user="ada"),
            lambda: runs.stop("chat", user="ada"),
        ):
            with pytest.raises(BrokerUnavailable, match="has not started"):
                await call()
        (result,) = await gateway.publish_many([Publishable(channel="news", type="early")])
        assert isinstance(result, BrokerUnavailable)

        broker.proxy.up()
        await until_ready(gateway)
        async with gateway.subscribe("news") as subscription:
            await gateway.publish("news", "late")
            assert [(await anext(subscription)).type for _ in range(2)] == ["stream_open", "late"]
        assert await read_history(gateway) == ["late"]


async def test_a_reachable_broker_is_usable_at_once(broker, caplog):
    async with build_gateway(broker.url) as gateway:
        await gateway.publish("news", "first")
        assert await read_history(gateway) == ["first"]
    assert "has not started" not in caplog.text


@ALL_BROKERS
async def test_wrong_credentials_fail_the_start_or_appear_in_health(broker):
    scheme = broker.url.partition("://")[0]
    url = f"{scheme}://nobody:wrong@{HOST}:{broker.proxy.address[1]}/0"
    url = url.removesuffix("/0") if scheme == "nats" else url
    refusal = re.compile('credentials|role "nobody"')
    with pytest.raises(TidegateError, match=refusal):
        await build_gateway(url).__aenter__()
    broker.proxy.down()
    async with build_gateway(url) as gateway:
        broker.proxy.up()
        await eventually(lambda: refusal.search(gateway.health.faults()[0].reason), 60)


async def test_a_history_file_that_is_no_database_fails_the_start(tmp_path):
    (tmp_path / "history.db").write_text("These are somebody's notes. " * 100)
    with pytest.raises(TidegateError, match="not a SQLite database"):
        await build_gateway(f"sqlite:///{tmp_path}/history.db").__aenter__()


async def test_a_rejected_certificate_fails_the_start():
    class Untrusted(HeldBroker):
        async def start(self, _sink):
            raise BrokerUnavailable("cannot connect ([SSL: CERTIFICATE_VERIFY_FAILED])")

    with pytest.raises(BrokerUnavailable, match="CERTIFICATE"):
        await build_gateway(Untrusted()).__aenter__()


@pytest.mark.parametrize("path", ["/plain", *STREAMS])
async def test_a_stream_is_refused_so_that_its_client_retries(broker, path):
    broker.proxy.down()
    async with build_gateway(broker.url) as gateway:
        browser = await request(gateway, path, accept="text/event-stream")
        other = await request(gateway, path)
    assert browser.status_code == 200
    assert "retry:" in browser.text
    assert "stream_error" in browser.text
    assert other.status_code == 503
    assert "retry-after" in other.headers
    assert f":{broker.proxy.address[1]}" not in browser.text + other.text


class GatedSqlite(SqliteBroker):
    """Fails its first start. Later starts wait while they load or store revocations."""

    def __init__(self, path):
        super().__init__(path)
        self.starts = 0
        self.is_waiting = False
        self.gates = {"load": asyncio.Event(), "add": asyncio.Event()}

    async def start(self, sink):
        self.starts += 1
        if self.starts == 1:
            raise BrokerUnavailable("connection refused")
        await super().start(sink)

    async def _pass(self, gate):
        self.is_waiting = True
        await self.gates[gate].wait()
        self.is_waiting = False

    async def load_revocations(self):
        await self._pass("load")
        return await super().load_revocations()

    async def add_revocation(self, revocation):
        await self._pass("add")
        await super().add_revocation(revocation)


async def test_nobody_is_admitted_before_the_revocations_are_loaded(tmp_path):
    async def request_all():
        responses = [await request(gateway, path, user="eve") for path in STREAMS]
        ticket = {"channels": ["news"]}
        responses.append(await request(gateway, "/gateway/v1/tickets", user="eve", json=ticket))
        responses.append(await request(gateway, "/gateway/v1/channels/news/history", user="eve"))
        return {response.status_code for response in responses}

    async with Gateway(SqliteBroker(tmp_path / "history.db")) as earlier:
        await earlier.revoke(user="eve")
    broker = GatedSqlite(tmp_path / "history.db")
    async with build_gateway(broker) as gateway:
        await eventually(lambda: broker.is_waiting)  # the broker itself has started
        assert await request_all() == {503}
        assert not gateway.node.healthy
        broker.gates["load"].set()
        await until_ready(gateway)
        assert await request_all() == {403}


async def test_revocations_from_before_and_during_the_start_are_stored(tmp_path):
    broker = GatedSqlite(tmp_path / "history.db")
    broker.gates["load"].set()
    async with Gateway(broker, retry_start=True, presence_ttl=1) as gateway:
        with pytest.raises(BrokerUnavailable):
            await gateway.revoke(user="eve")
        await eventually(lambda: broker.is_waiting)
        with pytest.raises(BrokerUnavailable):
            await gateway.revoke(user="mallory")
        assert gateway.revocations.is_revoked(Grant(user="mallory"))
        broker.gates["add"].set()
        async with asyncio.timeout(20):
            stored = []
            while len(stored) < 2:
                stored = await broker.load_revocations()
                await asyncio.sleep(0.02)
    assert {revocation.name for revocation in stored} == {"eve", "mallory"}


@ALL_BROKERS
async def test_an_outboxs_rows_wait_in_order(broker, tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    await upgrade(url)
    outbox = {"enabled": True, "max_retries": 1, "relay_interval": 0.05}
    route = {"pattern": "*", "transports": ["outbox", "live"], "channel": "news"}
    events = {"database": {"url": url}, "transports": {"outbox": outbox}, "routing": [route]}
    gateway = build_gateway(broker.url)
    bus = EventBus.from_config({"events": events}, transports=[LiveTransport(gateway)])
    types = [f"order.step{number}" for number in range(5)]
    broker.proxy.down()
    async with gateway, bus:
        for name in types:
            await bus.publish(RawEvent(name, None))
        problems = bus.transports["outbox"].find_problems
        await eventually(lambda: "has not started" in str(problems()), 60)
        await asyncio.sleep(1)  # for attempts, which must not be made
        rows = await bus.transports["outbox"].admin.records()
        assert [row.attempts for row in rows] == [0] * len(types)
        broker.proxy.up()
        await until_ready(gateway)
        async with asyncio.timeout(60), gateway.subscribe("news", from_beginning=True) as received:
            async for event in received:
                if event.type == types[-1]:
                    break
        assert await read_history(gateway) == types


@ALL_BROKERS
async def test_a_shutdown_cancels_an_attempt_and_the_gateway_can_start_again(broker):
    before = asyncio.all_tasks()
    gateway = build_gateway(broker.url)
    broker.proxy.down()
    async with gateway:
        broker.proxy.up()
        broker.proxy.silence()
        await asyncio.sleep(0.3)  # for the next attempt to begin
    await eventually(lambda: asyncio.all_tasks() <= before)
    with pytest.raises(RuntimeError, match="has been stopped"):
        await gateway.publish("news", "stopped")
    broker.proxy.up()
    async with gateway:
        assert (await request(gateway, "/gateway/v1/channels/news")).status_code == 200


async def test_a_shutdown_stops_a_broker_whose_cleanup_it_has_cancelled():
    class SlowToStop(HeldBroker):
        stops = finished_stops = 0

        async def start(self, _sink):
            raise BrokerUnavailable("connection refused")

        async def stop(self):
            self.stops += 1
            if self.stops == 2:
                await asyncio.Event().wait()
            self.finished_stops += 1

    broker = SlowToStop()
    async with build_gateway(broker):
        await eventually(lambda: broker.stops == 2)
    assert broker.finished_stops == 2


async def test_a_lasting_error_is_logged_once_and_a_bug_with_its_traceback(caplog):
    class Broken(HeldBroker):
        starts = 0

        async def start(self, _sink):
            self.starts += 1
            raise BrokerUnavailable("connection refused") if self.starts < 3 else KeyError("pool")

    broker = Broken()
    async with build_gateway(broker):
        await eventually(lambda: broker.starts > 4)
    assert [record.exc_info and record.exc_info[0] for record in caplog.records] == [None, KeyError]


async def test_a_redis_in_a_script_is_unavailable_and_a_denied_command_is_a_setting():
    def call(command):
        with socket.create_connection((HOST, redis.port), timeout=60) as connection:
            connection.sendall(command + b"\r\n")
            return connection.recv(200)

    with redis_server("lua-time-limit 10") as redis:
        with socket.create_connection((HOST, redis.port)) as neighbour:
            neighbour.sendall(b'EVAL "while true do end" 0\r\n')
            await eventually(lambda: call(b"PING").startswith(b"-BUSY"))
            with pytest.raises(BrokerUnavailable, match="BUSY"):
                await Gateway(redis.url).__aenter__()
            call(b"SCRIPT KILL")
            await eventually(lambda: call(b"PING").startswith(b"+PONG"))
        call(b"ACL SETUSER default -info")
        with pytest.raises(ConfigError, match="ACL"):
            await build_gateway(redis.url).__aenter__()


def test_live_refuses_the_option():
    with pytest.raises((ConfigError, TypeError), match="retry_start"):
        Live(sa.create_engine("sqlite://"), retry_start=True)


def test_live_works_with_a_spy_on_the_gateways_constructor(monkeypatch, tmp_path):
    original = Gateway.__init__
    created = []

    def spy(self, *args, **kwargs):
        created.append(self)
        original(self, *args, **kwargs)

    monkeypatch.setattr(Gateway, "__init__", spy)
    live = Live(sa.create_engine(f"sqlite:///{tmp_path / 'app.db'}"))
    assert live.gateway in created
