"""Many requests for member lists at once."""

import asyncio
from contextlib import nullcontext

import psycopg
import pytest

from tests.support.postgres_servers import postgres_broker
from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Gateway, Namespace
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.postgres.pool import Pool
from tidegate.gateway.cluster import ClusterStores, Member, PresencePage, member_lists
from tidegate.gateway.cluster.memory import MemoryController, MemoryPresence

ROOMS = [Namespace(name="room", presence=True)]


class GatedPresence(MemoryPresence):
    """Reports the number of each read as its count, once `gate` is set."""

    def __init__(self):
        super().__init__()
        self.reads = 0
        self.gate = asyncio.Event()

    async def page(self, group, after, limit):
        self.reads += 1
        number = self.reads
        await self.gate.wait()
        if group == "room:broken":
            raise BrokerUnavailable("the read failed")
        return PresencePage([Member(str(n), None) for n in range(limit)], number, 0)


@pytest.fixture
def store():
    return GatedPresence()


@pytest.fixture
def gateway(store):
    class Broker(MemoryBroker):
        def open_cluster_stores(self):
            return nullcontext(ClusterStores(MemoryController(), store))

    return Gateway(Broker(), namespaces=ROOMS)


def ask(gateway, room="room:1", limit=2):
    return asyncio.create_task(gateway.presence(room, limit=limit))


async def test_equal_requests_share_the_next_read_and_not_a_running_one(gateway, store):
    async with gateway:
        first = ask(gateway)
        await eventually(lambda: store.reads)
        cancelled, *later = [ask(gateway) for _ in range(50)]
        await asyncio.sleep(0)
        cancelled.cancel()
        store.gate.set()
        assert (await first).count == 1
        pages = await asyncio.gather(*later)
    assert {(page.count, len(page.members), page.next) for page in pages} == {(2, 2, ",1")}


async def test_different_requests_get_their_own_results_and_errors(gateway, store):
    store.gate.set()
    async with gateway:
        requests = ask(gateway), ask(gateway, limit=5), ask(gateway, "room:broken")
        short, long, error = await asyncio.gather(*requests, return_exceptions=True)
    assert (len(short.members), len(long.members), type(error)) == (2, 5, BrokerUnavailable)


async def test_a_timeout_and_a_stop_fail_the_waiting_requests(gateway, store, monkeypatch):
    async with gateway:
        waiting = ask(gateway)
        await eventually(lambda: store.reads)
        monkeypatch.setattr(member_lists, "_WAIT_SECONDS", 0.01)
        with pytest.raises(BrokerUnavailable, match="did not list"):
            await ask(gateway)
    with pytest.raises(BrokerUnavailable, match="stopped"):
        await waiting


@pytest.mark.slow
async def test_slow_lists_leave_connections_for_publishes_and_history(monkeypatch):
    fetch = Pool.fetch
    held = []

    def wait_for_lock(pool, statement, *arguments, **options):
        if "count(DISTINCT" in statement:
            held.append(statement)
            statement = f"SELECT p.* FROM pg_advisory_xact_lock_shared(7), ({statement}) p"
        return fetch(pool, statement, *arguments, **options)

    monkeypatch.setattr(Pool, "fetch", wait_for_lock)
    with postgres_broker() as server, psycopg.connect(server.url, autocommit=True) as locker:
        async with Gateway(server.url, namespaces=ROOMS) as gateway:
            await asyncio.to_thread(locker.execute, "SELECT pg_advisory_lock(7)")
            lists = [ask(gateway, f"room:{number}") for number in range(20)]
            await eventually(lambda: held)
            await gateway.publish("room:1", "said")
            await asyncio.gather(*(gateway.history("room:1") for _ in range(5)))
            assert (len(held), any(task.done() for task in lists)) == (1, False)
            await asyncio.to_thread(locker.execute, "SELECT pg_advisory_unlock(7)")
            await asyncio.gather(*lists)
