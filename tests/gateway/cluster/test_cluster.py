"""Nodes, revocations, tickets, limits and presence, over HTTP and on real brokers."""

import asyncio
import itertools
import math
import secrets
import signal
import tempfile
from contextlib import ExitStack, contextmanager, nullcontext
from types import SimpleNamespace

import httpx
import pytest

from tests.gateway.access.support import SECRET, token
from tests.support.nats_servers import nats_cluster, nats_server
from tests.support.postgres_servers import BrokerDatabase, pooled_postgres_broker, postgres_broker
from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tests.support.servers import open_stream, read_until, serve_app, serve_process, wait_until
from tidegate.gateway import Gateway, Grant, Namespace, StreamLimits
from tidegate.gateway.brokers import BrokerCapabilities
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.cluster import ClusterStores, Revocation
from tidegate.gateway.cluster.memory import MemoryController, MemoryPresence

NAMESPACES = [
    Namespace(),
    Namespace(name="room", join_leave=True),
    Namespace(name="seat", presence=True, max_subscribers=1),
]
REMOTE = "X-Forwarded-For: 203.0.113.7"
slow = pytest.mark.backends


async def authorize(request, channels):
    user = request.headers.get("user")
    return Grant.everything() if user is None else Grant(user=user, subscribe=("**",))


@contextmanager
def sqlite_file():
    with tempfile.TemporaryDirectory() as folder:
        yield SimpleNamespace(url=f"sqlite:///{folder}/history.db?shared=true&synchronous=normal")


class RunningNode(ExitStack):
    def __init__(self, gateway):
        super().__init__()
        self.sockets = self.enter_context(ExitStack())
        self.url = self.enter_context(serve_app(gateway, timeout_graceful_shutdown=0))
        self.http = self.enter_context(
            httpx.Client(base_url=f"{self.url}/v1", trust_env=False, timeout=30)
        )

    def get(self, path, **params):
        return self.http.get(path, params=params).json()

    def connect(self, user, channel="room:1"):
        stream = open_stream(
            self.url.address, f"/v1/stream?channel={channel}", f"User: {user}", REMOTE
        )
        read_until(self.sockets.enter_context(stream), b"event: stream_open")
        return stream

    def status(self, user):
        headers = {"user": user, "x-forwarded-for": "203.0.113.7"}
        return self.http.head("/stream?channel=a", headers=headers).status_code

    def revoke(self, user):
        return self.http.post("/tokens/revoke", json={"user": user})

    def unrevoke(self, user):
        return self.http.post("/tokens/unrevoke", json={"user": user})

    def wait_for_members(self, *users, channel="room:1"):
        def matches():
            page = self.get(f"/channels/{channel}/presence")
            return (
                "members" in page and tuple(member["user"] for member in page["members"]) == users
            )

        wait_until(matches, 60)


@pytest.fixture
def calls():
    return []


@pytest.fixture
def start(calls):
    async def offline(user):
        calls.append(f"offline {user}")

    defaults = {
        "authorize": authorize,
        "namespaces": NAMESPACES,
        "drain_seconds": 0,
        "on_channel_occupied": lambda name: calls.append(f"occupied {name}"),
        "on_channel_vacated": lambda name: calls.append(f"vacated {name}"),
        "on_user_offline": offline,
    }
    with ExitStack() as stack:
        yield lambda broker, **options: stack.enter_context(
            RunningNode(Gateway(broker, **defaults | options))
        )


@pytest.fixture(
    scope="module",
    params=[
        redis_server,
        postgres_broker,
        pytest.param(sqlite_file, marks=pytest.mark.slow),
        pytest.param(pooled_postgres_broker, marks=slow),
        pytest.param(redis_sentinel, marks=slow),
        pytest.param(redis_cluster, marks=slow),
        pytest.param(nats_server, marks=slow),
        pytest.param(nats_cluster, marks=pytest.mark.long),
    ],
)
def deployment(request):
    with request.param() as running:
        yield running


@pytest.fixture
def url(deployment):
    if isinstance(deployment, BrokerDatabase):
        return deployment.create_schema(f"s{secrets.token_hex(4)}")
    if deployment.url.startswith("sqlite"):
        return deployment.url.replace("history.db", secrets.token_hex(4))
    separator = "&" if "?" in deployment.url else "?"
    return f"{deployment.url}{separator}prefix={secrets.token_hex(4)}"


SERVERS = [
    redis_server,
    *(pytest.param(server, marks=slow) for server in (nats_server, postgres_broker)),
]


@pytest.fixture(params=SERVERS)
def broker(request):
    with request.param() as running:
        yield running


@pytest.fixture
def redis():
    with redis_server() as running:
        yield running


def test_admin_routes_and_tickets_cover_all_nodes(url, start):
    a, b = start(url, node="a"), start(url, node="b")
    streams = [node.connect("ada") for node in (a, b, b)]
    assert [node["name"] for node in a.get("/nodes")["nodes"]] == ["a", "b"]
    assert a.http.get("/nodes", headers={"user": "ada"}).status_code == 403
    assert [info["subscribers"] for info in a.get("/channels")["channels"]] == [3]
    first = a.get("/streams", limit=2)
    listed = first["streams"] + b.get("/streams", after=first["next"])["streams"]
    assert (first["count"], sorted(member["node"] for member in listed)) == (3, ["a", "b", "b"])

    remote = next(member["id"] for member in listed if member["node"] == "b")
    assert a.http.post(f"/streams/{remote}/disconnect").json() == {"disconnected": 1}
    assert a.http.post(f"/streams/{remote}/disconnect").status_code == 404
    assert a.http.post("/users/ada/disconnect").json() == {"disconnected": 2}
    for stream in streams:
        read_until(stream, b"0\r\n\r\n")

    ticket = a.http.post("/tickets", json={"channels": ["a"]}).json()["ticket"]
    assert b.get("/channels/a", ticket=ticket)["channel"] == "a"
    b.close()
    assert len(a.get("/nodes")["nodes"]) == 1


def test_a_revocation_reaches_running_nodes_and_those_that_were_down(url, start):
    a, b = start(url), start(url)
    stream = b.connect("urn:a b")
    assert a.revoke("urn:a b").json() == {"disconnected": 1}
    read_until(stream, b"revoked")
    a.close()
    b.close()
    late = start(url)
    assert (late.status("urn:a b"), late.status("bob")) == (403, 200)


def test_revocations_survive_a_restart_on_sqlite(tmp_path, start):
    url = f"sqlite:///{tmp_path}/history"
    early = Gateway(url, authorize=authorize)
    asyncio.run(early.revoke(user=42))
    with RunningNode(early) as node:
        node.revoke("ada")
    node = start(url)
    assert [node.status(user) for user in ("ada", "42", "bob")] == [403, 403, 200]


@pytest.mark.slow
def test_a_revocation_is_lifted_on_all_nodes(url, start):
    a, b = start(url), start(url)
    for _ in range(2):
        a.revoke("ada")
        wait_until(lambda: b.status("ada") == 403)
        assert b.unrevoke("ada").json() == {"lifted": True}
        wait_until(lambda: a.status("ada") == b.status("ada") == 200)
    assert a.unrevoke("ada").json() == {"lifted": False}
    assert a.unrevoke("").status_code == 400
    assert start(url).status("ada") == 200


async def check_stored_lifts(url):
    async with Gateway(url) as gateway:
        await gateway.revoke(token_id=7)
        assert await gateway.unrevoke(token_id=7)
    async with Gateway(url) as gateway:
        assert not gateway.revocations.covers("7", None)
        store = gateway.cluster.stores.revocations
        states = [(math.inf, 1, 0), (math.inf, 1, 2), (9e9, 2, 2), (8e9, 3, 0)]
        for number, pair in enumerate(itertools.permutations(states, 2)):
            first, second = (Revocation("user", str(number), *state) for state in pair)
            await store.add_revocation(first)
            await store.add_revocation(second)
            assert first.merge(second) in await store.load_revocations()
    early = Gateway(url)
    await early.revoke(token_id=7)
    async with early:
        assert early.revocations.covers("7", None)


async def test_a_shared_store_keeps_lifts(url):
    await check_stored_lifts(url)


async def test_sqlite_keeps_lifts(tmp_path):
    await check_stored_lifts(f"sqlite:///{tmp_path}/history")


async def test_a_lift_needs_no_store():
    async with Gateway("memory:") as gateway:
        await gateway.revoke(user=7)
        assert [await gateway.unrevoke(user=7) for _ in range(2)] == [True, False]


def test_a_lift_survives_data_loss_and_a_node_that_missed_it(redis, start):
    a, b = (start(redis.url, presence_ttl=600) for _ in range(2))
    a.revoke("ada")
    redis.command("FLUSHALL")  # Until its next heartbeat, b receives no messages.
    a.unrevoke("ada")
    redis.command("FLUSHALL")
    for node in (b, a, b):
        node.unrevoke("nobody")  # synchronizes with the store
    assert (a.status("ada"), b.status("ada")) == (200, 200)


@pytest.mark.slow
def test_the_user_limit_counts_all_nodes(url, start):
    a, b, c = (start(url, limits=StreamLimits(per_user=2), on_user_offline=None) for _ in range(3))
    stream = a.connect("ada")
    b.connect("ada")
    wait_until(lambda: {node.status("ada") for node in (a, b, c)} == {429})
    assert c.status("bob") == 200
    stream.close()
    wait_until(lambda: {node.status("ada") for node in (a, b, c)} == {200})


def check_presence(a, b, calls):
    odd = "auth0|a,b %2C"
    first, second, anonymous = a.connect(odd), b.connect(odd), b.connect("")
    a.wait_for_members(None, odd, odd)
    path = "/channels/room:1/presence"
    assert b.get(path, count=1) == {"members": [], "count": 3, "users": 1, "next": None}
    page = a.get(path, limit=2)
    rest = b.get(path, limit=1, after=page["next"])
    assert (page["members"] + rest["members"], rest["next"]) == (a.get(path)["members"], None)

    first.close()
    read_until(second, b"event: presence_leave")
    assert (b.get(path)["users"], calls) == (1, ["occupied room:1"])
    second.close()
    wait_until(lambda: len(calls) == 2)
    anonymous.close()
    wait_until(lambda: len(calls) == 3)
    assert calls == ["occupied room:1", f"offline {odd}", "vacated room:1"]
    assert b.get(path)["users"] == 0
    types = sorted(event["type"] for event in a.get("/channels/room:1/history")["events"])
    assert types == ["presence_join"] * 3 + ["presence_leave"] * 3


def test_presence_on_one_node(start, calls):
    node = start("memory:")
    check_presence(node, node, calls)


def test_presence_across_nodes(url, start, calls):
    check_presence(start(url), start(url), calls)


def test_presence_refusals(start):
    node = start("memory:")
    assert node.http.get("/channels/room:1/presence", headers={"user": "a"}).status_code == 403
    assert node.get("/channels/a/presence")["code"] == "presence_disabled"
    assert node.get("/channels/room:1/presence", count="x")["code"] == "invalid_count"
    forged = {"channel": "room:1", "type": "presence_join"}
    assert node.http.post("/publish", json=forged).status_code == 400


def test_a_stream_is_not_present_in_a_channel_it_was_denied(start):
    node = start("memory:")
    node.connect("ada", "seat:1")
    node.connect("bob", "seat:1&channel=room:1&channel=unknown:1")
    node.wait_for_members("bob")
    node.wait_for_members("ada", channel="seat:1")


def test_callbacks_survive_a_failure_and_finish_before_shutdown(start, calls, caplog):
    node = start("memory:", on_channel_occupied=lambda name: 1 / 0)
    node.connect("ada", "a")
    wait_until(lambda: "ZeroDivisionError" in caplog.text)
    node.close()
    assert calls == ["vacated a", "offline ada"]


async def test_a_custom_broker_supplies_its_own_stores():
    stores = ClusterStores(MemoryController(), MemoryPresence())

    class Custom(MemoryBroker):
        capabilities = BrokerCapabilities(durable=False, shared=True)

        def open_cluster_stores(self):
            return nullcontext(stores)

    async with Gateway(Custom()) as a, Gateway(Custom()) as b:
        await stores.controller.send([node.id for node in await a.cluster.nodes()], b'{"v": 2}')
        await a.revoke(token_id="t")
        assert b.revocations.is_revoked(Grant(token_id="t"))


@pytest.fixture
def process(broker):
    """A node in its own process, with one stream of ada."""
    env = {
        "TIDEGATE__ACCESS__JWT_KEY": SECRET,
        "TIDEGATE__GATEWAY__PRESENCE_TTL": "3s",
        "TIDEGATE__NAMESPACES__ROOM__JOIN_LEAVE": "true",
    }
    header = f"Authorization: Bearer {token(tidegate={'subscribe': ['**']})}"
    with (
        serve_process("--broker", broker.url, env=env) as server,
        open_stream(server.address, "/v1/stream?channel=room:1", header, REMOTE) as stream,
    ):
        yield server.process, stream


@pytest.mark.slow
@pytest.mark.parametrize("broker", [*SERVERS, sqlite_file], indirect=True)
def test_a_killed_node_leaves_presence(broker, process, start, calls):
    node = start(broker.url, presence_ttl=3)
    node.wait_for_members("ada")
    process[0].kill()
    assert node.get("/streams")["count"] == 0
    wait_until(lambda: sorted(calls) == ["offline ada", "vacated room:1"])
    node.wait_for_members()
    assert len(node.get("/nodes")["nodes"]) == 1
    assert node.get("/channels/room:1/history")["events"][-1]["type"] == "presence_leave"


@slow
def test_a_paused_node_rejoins_and_applies_the_revocations_it_missed(broker, process, start):
    paused, stream = process
    node = start(broker.url, presence_ttl=3)
    for revoked in ("bob", "ada"):
        node.wait_for_members("ada")
        paused.send_signal(signal.SIGSTOP)
        node.wait_for_members()
        assert node.revoke(revoked).json() == {"disconnected": 0}
        paused.send_signal(signal.SIGCONT)
    read_until(stream, b"revoked")


@pytest.mark.slow
def test_nodes_restore_their_state_after_flushall(redis, start):
    a = start(redis.url, presence_ttl=2)
    a.connect("ada")
    a.revoke("bob")
    ticket = a.http.post("/tickets", json={"channels": ["a"]}).json()["ticket"]
    a.wait_for_members("ada")
    redis.command("FLUSHALL")
    a.wait_for_members("ada")
    wait_until(lambda: redis.command("KEYS", "*secret"))
    b = start(redis.url, presence_ttl=2)
    wait_until(lambda: b.status("bob") == 403)
    assert b.get("/channels/a", ticket=ticket)["channel"] == "a"


@pytest.mark.slow
def test_changes_made_during_an_outage_are_written_afterwards(broker, start, calls):
    a, b = (start(broker.url, presence_ttl=3) for _ in range(2))
    local, remote = a.connect("ada"), b.connect("ada")
    b.connect("bob")
    a.wait_for_members("ada", "ada", "bob")
    broker.kill()
    assert a.revoke("ada").status_code == 503
    assert a.get("/channels/room:1/presence")["code"] == "broker_unavailable"
    read_until(local, b"revoked")
    broker.restart()
    read_until(remote, b"revoked")
    a.wait_for_members("bob")
    wait_until(lambda: "offline ada" in calls)
    assert "offline bob" not in calls


@slow
def test_writes_lost_in_a_failover_are_repeated(start):
    with redis_sentinel() as redis, start(redis.url, presence_ttl=3) as node:
        stream = node.connect("ada")
        node.wait_for_members("ada")
        redis.stop_replication()
        stream.close()
        node.connect("bob")
        node.revoke("eve")
        node.wait_for_members("bob")
        redis.failover()
        node.wait_for_members("bob")
        with start(redis.url, presence_ttl=3) as late:
            wait_until(lambda: late.status("eve") == 403)


@slow
def test_state_follows_a_slot_migration(start):
    with (
        redis_cluster() as redis,
        start(redis.url, presence_ttl=3) as a,
        start(redis.url, presence_ttl=3) as b,
    ):
        stream = b.connect("ada")
        a.wait_for_members("ada")
        keys = [
            key for primary in redis.primaries for key in primary.command("KEYS", "*{presence-*")
        ]
        for key in ["{cluster}", *keys]:
            redis.migrate(key)
        a.connect("bob")
        wait_until(lambda: a.revoke("ada").json() == {"disconnected": 0})
        read_until(stream, b"revoked")
        b.wait_for_members("bob")
