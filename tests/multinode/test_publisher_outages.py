"""HTTP publishers behind the nginx example, while Redis and then each node restarts."""

import asyncio
from contextlib import ExitStack

import pytest

from tests.integration.reverse_proxies import run_proxy
from tests.multinode.support import http_client, serve_node
from tests.support.ports import free_port
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually
from tidegate.client import Publisher

pytestmark = [pytest.mark.backends, pytest.mark.timeout(300)]

PUBLISHERS = 20


class Publishers:
    """Each publisher sends 0, 1, 2, … to a channel of its own."""

    def __init__(self):
        self.counts = {f"job:{number}": 0 for number in range(PUBLISHERS)}
        self.retried = set()
        self.is_finished = False

    async def publish(self, url, channel):
        def note_retry(_state):
            self.retried.add(channel)

        async with Publisher(url, deadline=10, on_state=note_retry) as publisher:
            while not self.is_finished:
                await publisher.publish(channel, "step", self.counts[channel])
                self.counts[channel] += 1
                await asyncio.sleep(0.2)

    async def wait_for_progress(self):
        before = dict(self.counts)
        await eventually(lambda: all(self.counts[name] > before[name] for name in before), 60)


async def test_no_publish_fails_or_repeats_during_restarts(tmp_path):
    def start_node(port):
        env = {"TIDEGATE__SERVER__DRAIN_SECONDS": "1"}
        return stack.enter_context(serve_node(redis.url, port=port, env=env))

    with ExitStack() as stack:
        redis = stack.enter_context(redis_server("appendonly yes", "appendfsync always"))
        first = start_node(free_port())
        second = start_node(free_port())
        changes = {"127.0.0.1:8766": second.removeprefix("http://")}
        nginx = stack.enter_context(
            run_proxy("nginx/cluster.conf", tmp_path, first.address, changes=changes)
        )
        publishers = Publishers()
        async with asyncio.TaskGroup() as tasks:
            for channel in publishers.counts:
                tasks.create_task(publishers.publish(nginx.plain, channel))
            await publishers.wait_for_progress()

            redis.kill()
            await asyncio.sleep(2)
            await asyncio.to_thread(redis.start)
            await publishers.wait_for_progress()
            assert publishers.retried

            for node in first, second:
                await asyncio.to_thread(node.terminate)
                await asyncio.to_thread(start_node, node.address[1])
                await publishers.wait_for_progress()
            publishers.is_finished = True

        async with http_client() as http:
            for channel, count in publishers.counts.items():
                history = await http.get(f"{first}/v1/channels/{channel}/history?limit=1000")
                assert [event["data"] for event in history.json()["events"]] == [*range(count)]
