"""A node repairs a revocation store that loses or refuses writes at a chosen moment."""

import math
import time
from contextlib import nullcontext

import httpx
import pytest

from tests.support.servers import eventually, open_stream, read_to_end, read_until, serve_app
from tidegate.errors import BrokerUnavailable, RevocationLimitExceeded
from tidegate.gateway import Gateway, Grant
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.cluster import ClusterStores, Revocation
from tidegate.gateway.cluster.memory import MemoryController, MemoryPresence

ADA = Grant(user="ada")


class Store:
    """A `SharedRevocationStore` in memory.

    Attributes:
        entries: the stored revocations by name.
        added: what the next poll returns. ``None`` asks for a full load.
        faults: what happens to the next write or load. Each applies once.
    """

    def __init__(self):
        self.entries = {}
        self.added = None
        self.faults = set()

    async def add_revocation(self, revocation):
        if self._take_fault("refuse write"):
            raise BrokerUnavailable("the write failed")
        if self._take_fault("lose write"):
            return
        stored = self.entries.get(revocation.name, revocation)
        self.entries[revocation.name] = stored.merge(revocation)
        if self.added is not None:
            self.added.append(revocation)

    async def load_revocations(self):
        if self._take_fault("refuse load"):
            raise BrokerUnavailable("the load failed")
        return list(self.entries.values())

    async def poll_revocations(self):
        added = self.added
        self.added = []
        return added

    def restore(self, entries):
        self.entries = dict(entries)
        self.added = None

    def _take_fault(self, fault):
        is_due = fault in self.faults
        self.faults.discard(fault)
        return is_due


@pytest.fixture
def store():
    return Store()


def create_node(store):
    class Broker(MemoryBroker):
        def open_cluster_stores(self):
            return nullcontext(ClusterStores(MemoryController(), MemoryPresence(), store))

    return Gateway(Broker(), presence_ttl=0.1, drain_seconds=0)  # it polls every 10 ms


@pytest.mark.parametrize("change", ["revoked again", "extended", "lifted"])
async def test_an_older_copy_from_a_backup_is_replaced(store, change):
    async with create_node(store) as node:
        await node.revoke(user="ada", until=time.time() + 3600)
        if change == "revoked again":
            await node.unrevoke(user="ada")
        backup = dict(store.entries)
        if change == "lifted":
            await node.unrevoke(user="ada")
        else:
            await node.revoke(user="ada")
        newest = dict(store.entries)
        assert newest != backup
        store.restore(backup)
        await eventually(lambda: store.entries == newest)
    async with create_node(store) as late:
        assert late.revocations.is_revoked(ADA) == (change != "lifted")


async def test_a_write_that_is_lost_before_any_poll_is_repeated(store):
    async with create_node(store) as node:
        store.faults.add("lose write")
        await node.revoke(user="ada")
        await eventually(lambda: "ada" in store.entries)
    async with create_node(store) as late:
        assert late.revocations.is_revoked(ADA)


async def test_a_refused_write_is_repeated_although_no_poll_fails(store):
    async with create_node(store) as node:
        store.faults.add("refuse write")
        with pytest.raises(BrokerUnavailable):
            await node.revoke(user="ada")
        await eventually(lambda: "ada" in store.entries)
    async with create_node(store) as late:
        assert late.revocations.is_revoked(ADA)


async def test_a_refused_load_is_repeated(store):
    async with create_node(store) as node:
        store.faults.add("refuse load")
        store.restore({"ada": Revocation("user", "ada", math.inf)})
        await eventually(lambda: node.revocations.is_revoked(ADA))


async def test_a_reload_merges_only_the_differences(store, monkeypatch):
    store.entries = {str(n): Revocation("token", str(n), math.inf) for n in range(50)}
    async with create_node(store) as node:
        merged, merge = set(), node.revocations.merge
        monkeypatch.setattr(node.revocations, "merge", lambda new: merged.update(new) or merge(new))
        store.entries["ada"] = Revocation("user", "ada", math.inf)
        assert await node.unrevoke(user="ada")
    assert {entry.name for entry in merged} == {"ada"}


async def test_a_revocation_without_room_raises_and_is_not_stored(store):
    node = create_node(store)
    node.revocations.size = 1
    await node.revoke(user="bob")
    with pytest.raises(RevocationLimitExceeded):
        await node.revoke(user="ada", until=time.time() + 3600)
    async with node:
        with pytest.raises(RevocationLimitExceeded):
            await node.revoke(user="ada", until=time.time() + 3600)
    assert set(store.entries) == {"bob"}


async def test_a_node_keeps_all_that_other_nodes_have_accepted(store):
    store.entries = {name: Revocation("user", name, math.inf) for name in ("ada", "bob", "eve")}
    node = create_node(store)
    node.revocations.size = 1
    async with node:
        with pytest.raises(RevocationLimitExceeded):
            await node.revoke(user="mallory")
        assert len(node.revocations) == 3
        assert await node.unrevoke(user="ada")
        assert {entry.name for entry in node.revocations.entries()} == {"bob", "eve"}


@pytest.mark.slow
def test_a_revocation_without_room_closes_streams_on_all_nodes(tmp_path):
    async def authorize(request, channels):
        is_stream = request.method == "GET"
        return Grant(user="ada", subscribe=("**",)) if is_stream else Grant.everything()

    url = f"sqlite:///{tmp_path}/history.db?shared=true&synchronous=normal"
    nodes = [Gateway(url, authorize=authorize, drain_seconds=0) for _ in range(2)]
    nodes[0].revocations.size = 1
    nodes[0].revocations.revoke(user="bob", until=math.inf)
    with (
        serve_app(nodes[0]) as first,
        serve_app(nodes[1]) as second,
        open_stream(first.address, "/v1/stream?channel=news", "Connection: close") as here,
        open_stream(second.address, "/v1/stream?channel=news", "Connection: close") as there,
    ):
        for stream in here, there:
            read_until(stream, b"stream_open")
        body = {"user": "ada", "until": time.time() + 3600}
        response = httpx.post(f"{first}/v1/tokens/revoke", json=body, timeout=60)
        assert (response.status_code, response.json()["code"]) == (409, "revocation_limit")
        for stream in here, there:
            assert b"revoked" in read_to_end(stream)
        assert not nodes[1].revocations.is_revoked(ADA)  # or it would store it for all nodes
