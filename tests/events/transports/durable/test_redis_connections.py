"""The subscriptions of a Redis Streams transport share one blocking read.

Heartbeats are off here, because their polls would hide a missed wake-up.
"""

import asyncio
import re
from types import SimpleNamespace

import pytest

from tests.events.transports.durable.support import (
    RedisBackend,
    drained,
    item,
    make_bus,
    record,
    until,
)
from tests.support.manual import ROOT
from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tidegate.events import RawEvent

TYPES = [f"order.step{number}" for number in range(25)]
MANUAL = (ROOT / "docs/operations/redis.md").read_text()
ACL = re.search(r"^user tidegate .*", MANUAL, re.MULTILINE)[0]
ACL_OF_0_5 = "user tidegate on >PASSWORD ~tidegate:* &tidegate:* +@all -@dangerous +info"
PERSISTENT = ("appendonly yes", "appendfsync always")


@pytest.fixture(autouse=True)
def _no_heartbeats(monkeypatch):
    monkeypatch.setattr("tidegate.events.transports.redis_stream.reader._MAX_HEARTBEAT", 3600)


def quiet_bus(server, *, acl=False, **settings):
    url = server.url.replace("://", "://tidegate:PASSWORD@") if acl else server.url
    timers = {"block_timeout": 3600, "claim_idle": 14_400, "claim_interval": 3600}
    return make_bus(RedisBackend(SimpleNamespace(url=url)), **timers, **settings)


def list_clients(*servers):
    """Return the fields of each client but the one that asks."""
    lines = [line for each in servers for line in each.command("CLIENT", "LIST").splitlines()]
    clients = [dict(re.findall(r"(\S+?)=(\S*)", line.decode())) for line in lines]
    return [client for client in clients if client["cmd"] != "client|list"]


def count_calls(server, command):
    stats = server.command("INFO", "commandstats").decode()
    return int(re.search(rf"cmdstat_{command}:calls=(\d+)", stats)[1])


async def blocked(bus, server):
    await drained(bus)
    await until(lambda: any("b" in client["flags"] for client in list_clients(server)))


class Worker:
    """A bus with a handler for each of `TYPES`."""

    def __init__(self, server, **settings):
        self.bus = quiet_bus(server, **settings)
        self.seen = {name: record(self.bus, pattern=name) for name in TYPES}
        self.sent = 0

    async def handle_rounds(self, rounds, publisher=None):
        """Send events to all handlers at once, and check that each gets its own in order."""
        for _ in range(rounds):
            numbers = range(self.sent, self.sent + 3)
            events = [RawEvent(name, number) for number in numbers for name in TYPES]
            await (publisher or self.bus).publish_batch(events, key="k")
            self.sent = numbers.stop
            await until(lambda: all(self.sent - 1 in seen for seen in self.seen.values()))
        assert self.seen == {name: list(range(self.sent)) for name in TYPES}


@pytest.mark.parametrize("partitions", [1, 4])
async def test_25_handlers_keep_the_same_three_connections(redis, partitions):
    def count_accepted():
        stats = redis.server.command("INFO", "stats")
        return int(re.search(rb"total_connections_received:(\d+)", stats)[1])

    worker = Worker(redis.server, partitions=partitions)
    async with worker.bus:
        await worker.handle_rounds(1)
        await blocked(worker.bus, redis.server)
        before = count_accepted()
        await worker.handle_rounds(10)
        assert count_accepted() == before + 1  # the connection that asks
        await until(lambda: len(list_clients(redis.server)) == 3)


@pytest.mark.parametrize("acl", [ACL, ACL_OF_0_5], ids=["manual", "0.5"])
async def test_order_through_a_restart(acl):
    with redis_server(acl, *PERSISTENT) as server:
        worker = Worker(server, acl=True)
        async with worker.bus:
            await worker.handle_rounds(2)
            await blocked(worker.bus, server)
            await asyncio.to_thread(server.restart)
            async with quiet_bus(server, acl=True) as publisher:
                await worker.handle_rounds(3, publisher)
            await until(lambda: len(list_clients(server)) <= 3)
        assert server.command("ACL", "LOG") == []


@pytest.mark.backends
async def test_order_through_a_sentinel_failover():
    with redis_sentinel(ACL) as servers:
        worker = Worker(servers, acl=True)
        async with worker.bus:
            await worker.handle_rounds(2)
            await blocked(worker.bus, servers.primary)
            await asyncio.to_thread(servers.primary.wait_for_replica)
            await asyncio.to_thread(servers.failover)
            async with quiet_bus(servers, acl=True) as publisher:
                await worker.handle_rounds(3, publisher)

            def count_connections():
                clients = list_clients(servers.primary, servers.replica)
                own = [client for client in clients if client["user"] == "tidegate"]
                return len(own) + len(list_clients(servers.sentinel))

            await until(lambda: count_connections() <= 4)
        assert servers.primary.command("ACL", "LOG") == []


@pytest.mark.backends
async def test_order_on_a_cluster_through_a_slot_migration():
    with redis_cluster(ACL) as cluster:
        worker = Worker(cluster, acl=True)

        def count_connections():
            return [client["user"] for client in list_clients(*cluster.primaries)].count("tidegate")

        async with worker.bus:
            await worker.handle_rounds(3)
            await until(lambda: count_connections() <= 4)
            await drained(worker.bus)
            await asyncio.to_thread(cluster.migrate, "{tidegate:events:}")
            await worker.handle_rounds(3)
            await until(lambda: count_connections() <= 4)
        assert [server.command("ACL", "LOG") for server in cluster.primaries] == [[]] * 3


@pytest.mark.parametrize("obstacle", [None, "full", "denied"])
async def test_a_late_subscription_joins_the_blocked_read(redis, obstacle):
    """If the read cannot be ended, the new reader polls."""
    command = redis.server.command
    stream = "tidegate:events:late"
    async with quiet_bus(redis.server) as bus:
        await bus.publish_batch([item(0), RawEvent("late", 1)])
        ((_, fields),) = command("XRANGE", stream, "-", "+")
        early = record(bus)
        await until(lambda: early)
        await blocked(bus, redis.server)
        if obstacle == "full":
            command("XGROUP", "CREATE", stream, "g", 0)
            command("CONFIG", "SET", "maxmemory", 1)
        elif obstacle == "denied":
            command("ACL", "SETUSER", "default", "-xadd")
        late = record(bus, pattern="late")
        await until(lambda: late)
        await drained(bus)
        await asyncio.sleep(0.6)  # time to go idle, and to fail more than once
        if obstacle == "denied":
            command("ACL", "SETUSER", "default", "+xadd")
        add = "#!lua flags=allow-oom\nredis.call('XADD', KEYS[1], '*', unpack(ARGV))"
        command("EVAL", add, 1, stream, *fields)
        await until(lambda: late == [1, 1])
    if obstacle != "denied":
        (key,) = command("KEYS", "tidegate:events::wake:*")
        assert command("TTL", key) > 0


async def test_two_groups_on_one_stream_advance_separately(redis):
    """The ids cross from 9 to 10, where their order as strings is wrong."""
    command = redis.server.command
    gate = asyncio.Event()
    slow = []

    async def wait_at_gate(data):
        await gate.wait()
        slow.append(data)

    async with quiet_bus(redis.server) as bus:
        await bus.publish(RawEvent("template", 0))
        ((_, (_, frame, *_)),) = command("XRANGE", "tidegate:events:template", "-", "+")
        frame = frame.replace(b'"template"', b'"item"')
        fast = record(bus, group="fast")
        bus.subscribe("item", wait_at_gate, group="slow")
        for count in range(1, 31):
            command("XADD", "tidegate:events:item", f"1-{count}", "frame", frame)
            await until(lambda count=count: len(fast) == count)
        gate.set()
        await until(lambda: len(slow) == 30)
        await bus.publish(item(1))
        await until(lambda: fast[-1] == slow[-1] == 1)
        await blocked(bus, redis.server)
        reads = count_calls(redis.server, "xread")
        await asyncio.sleep(0.3)  # time to spin
        assert count_calls(redis.server, "xread") <= reads + 3


async def test_a_key_of_the_wrong_type_stops_only_its_own_handler(redis, caplog):
    command = redis.server.command
    worker = Worker(redis.server)
    repaired = record(worker.bus)
    async with worker.bus:
        await blocked(worker.bus, redis.server)
        command("SET", "tidegate:events:item", "x")
        await worker.handle_rounds(1)
        await until(lambda: "WRONGTYPE" in caplog.text)
        failures = re.compile(rb"cmdstat_xread:.*failed_calls=(\d+)")
        before = failures.findall(command("INFO", "commandstats"))
        await worker.handle_rounds(3)
        assert failures.findall(command("INFO", "commandstats")) == before
        command("DEL", "tidegate:events:item")
        await worker.bus.publish(item(1))
        await until(lambda: repaired == [1])


async def test_a_backlog_is_read_without_the_shared_read(redis):
    worker = Worker(redis.server)
    async with worker.bus:
        await worker.bus.publish_batch(map(item, range(3000)))
        await worker.handle_rounds(1)
        await asyncio.sleep(0.3)  # time to go idle
        seen = record(worker.bus)
        await until(lambda: seen)
        before = count_calls(redis.server, "xread")
        await until(lambda: len(seen) == 3000)
        assert count_calls(redis.server, "xread") <= before + 30
