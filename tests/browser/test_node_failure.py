"""Chromium's EventSource behind nginx while its node is killed."""

import asyncio

import pytest

from tests.browser.watched import Watched
from tests.integration.reverse_proxies import run_proxy
from tests.multinode.support import ONE_PER_BROKER, http_client, serve_node
from tidegate.client import Publisher

pytestmark = [pytest.mark.browser, pytest.mark.backends, pytest.mark.timeout(120)]

CHANNELS = ("room:1", "room:2", "room:3")


async def publish_until(publisher, channel, stop):
    n = 0
    while not stop.is_set():
        await publisher.publish(channel, "tick", {"n": n})
        n += 1
        await asyncio.sleep(0.005)
    return n


@pytest.mark.parametrize("deploy", ONE_PER_BROKER)
async def test_each_event_arrives_once_when_the_node_is_killed(deploy, page, tmp_path):
    watched = Watched(page, ["tick", "stream_open", "state_resync_required"])
    with (
        deploy() as broker,
        serve_node(broker.url) as first_node,
        serve_node(broker.url) as second_node,
    ):
        changes = {"127.0.0.1:8766": second_node.removeprefix("http://")}
        with run_proxy(
            "nginx/cluster.conf", tmp_path, first_node.address, changes=changes
        ) as nginx:
            await watched.open(nginx.plain, "/v1/stream?channel=" + "&channel=".join(CHANNELS))
            await watched.until_type("stream_open")
            async with Publisher(broker.url) as publisher, http_client() as http:
                stop = asyncio.Event()
                load = asyncio.gather(*(publish_until(publisher, c, stop) for c in CHANNELS))
                try:
                    await watched.until_tick(200)
                    serving = (
                        first_node
                        if "room:1" in (await http.get(f"{first_node}/v1/channels")).text
                        else second_node
                    )
                    serving.process.kill()
                    await watched.until_type("stream_open", 2)
                    await watched.until_type("tick", len(watched.seen) + 600)
                finally:
                    stop.set()
                    counts = await load
            await watched.until_type("tick", sum(counts))
    for channel, count in zip(CHANNELS, counts, strict=True):
        received = [e["data"]["n"] for e in watched.of_type("tick") if e["channel"] == channel]
        assert received == list(range(count))
    assert not watched.of_type("state_resync_required")
