"""Cross-node guarantees of every shared broker."""

import asyncio
import re
from pathlib import Path

import pytest

from tests.multinode.support import (
    ONE_PER_BROKER,
    SHARED_BROKERS,
    Follower,
    http_client,
    serve_node,
)
from tidegate import Gateway
from tidegate.client import Publisher
from tidegate.gateway import Publishable


@pytest.fixture(scope="module", params=SHARED_BROKERS)
def broker(request):
    with request.param() as deployment:
        yield deployment


@pytest.fixture(scope="module")
def node(broker):
    with serve_node(broker.url) as process:
        yield process


async def test_client_resumes_on_another_node_after_a_drain(broker, node):
    with serve_node(broker.url) as draining:
        client = Follower("deploy")
        async with Publisher(broker.url) as publisher, client.following(draining, node):
            for n in range(200):
                await publisher.publish("deploy", "tick", n)
                if n == 50:
                    draining.process.terminate()
            await asyncio.to_thread(draining.process.wait, 30)
            await publisher.publish("deploy", "tick", 200)
            await client.wait_for(200)
    assert (client.data, client.reasons) == (list(range(201)), [])


async def test_dropped_connections_heal_without_the_client_noticing(broker, node):
    async with Publisher(broker.url) as publisher, Follower("drop").following(node) as client:
        for n in range(100):
            if n % 20 == 10:
                broker.drop_connections()
            await publisher.publish("drop", "tick", n)
        await client.wait_for(99)
    assert (client.data, client.reasons, client.connections) == (list(range(100)), [], 1)


async def test_burst_from_another_node_does_not_evict_a_slower_reader(broker):
    burst = [Publishable(channel="burst", type="tick", data=n) for n in range(900)]
    async with (
        Gateway(broker.url) as first_node,
        Gateway(broker.url) as second_node,
        second_node.subscribe("burst") as events,
    ):
        await first_node.publish_many(burst)
        received = []
        async for event in events:
            if event.type == "tick":
                received.append(event.data)
            if len(received) == len(burst):
                break
    assert received == list(range(900))


async def wait_for_status(http, url, status):
    async with asyncio.timeout(40):
        while (await http.get(url)).status_code != status:  # noqa: ASYNC110
            await asyncio.sleep(0.05)


def resident_mib(node):
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(re.search(r"VmRSS:\s+(\d+)", status)[1]) / 1024


@pytest.mark.timeout(180)
@pytest.mark.parametrize("deploy", ONE_PER_BROKER)
@pytest.mark.parametrize(
    "seconds",
    [pytest.param(8, marks=pytest.mark.backends), pytest.param(30, marks=pytest.mark.long)],
)
async def test_frozen_broker_rejects_publishes_and_recovers(deploy, seconds):
    """Run with ``-s`` to see the response and recovery times."""
    now = asyncio.get_running_loop().time
    durations = []

    async def publish(data, count=1):
        events = [{"channel": "a", "type": "tick", "data": data}] * count
        return await http.post(f"{node}/v1/publish", json=events if count > 1 else events[0])

    async def publish_until(end):
        while (start := now()) < end:
            assert (await publish("x" * 50_000)).status_code == 503
            durations.append(now() - start)

    with deploy() as broker, serve_node(broker.url) as node:
        async with http_client() as http, Follower("a").following(node) as client:
            await publish("before")
            before = resident_mib(node)
            broker.freeze()
            await asyncio.gather(*(publish_until(now() + seconds) for _ in range(20)))
            await wait_for_status(http, f"{node}/readyz", 503)
            assert "broker_unavailable" in (await publish("batch", 1000)).text
            growth = resident_mib(node) - before
            broker.thaw()
            thawed = now()
            await wait_for_status(http, f"{node}/readyz", 200)
            assert (await publish("after")).is_success
            await client.wait_for("after")
            print(  # noqa: T201
                f"{len(durations)} publishes rejected within {max(durations):.1f} s, "
                f"memory +{growth:.1f} MiB, recovered in {now() - thawed:.1f} s"
            )
    assert growth < 20
    assert (client.reasons, client.connections) == ([], 1)
