"""Node processes on a shared broker, and a client that follows them."""

import asyncio
import itertools
from contextlib import asynccontextmanager, suppress

import httpx
import pytest

from tests.support.nats_servers import nats_cluster, nats_server
from tests.support.postgres_servers import pooled_postgres_broker, postgres_broker
from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tests.support.servers import eventually, serve_process
from tidegate.testing.watch import StreamWatch

SHARED_BROKERS = [
    pytest.param(redis_server, id="redis"),
    pytest.param(nats_server, id="nats", marks=pytest.mark.backends),
    pytest.param(postgres_broker, id="postgres"),
    pytest.param(pooled_postgres_broker, id="pgbouncer", marks=pytest.mark.backends),
    pytest.param(redis_sentinel, id="redis-sentinel", marks=pytest.mark.backends),
    pytest.param(redis_cluster, id="redis-cluster", marks=pytest.mark.backends),
    pytest.param(nats_cluster, id="nats-cluster", marks=pytest.mark.long),
]
"""Context managers yielding an object with url, freeze, thaw, restart and drop_connections."""

ONE_PER_BROKER = SHARED_BROKERS[:3]
"""For slow tests that do not depend on the topology."""

NODE_ENV = {"TIDEGATE__GATEWAY__RETRY_MS": "200", "TIDEGATE__SERVER__DRAIN_SECONDS": "0"}


def serve_node(broker_url, *args, port=None, env=None):
    environment = NODE_ENV | (env or {})
    return serve_process("--dev", "--broker", broker_url, *args, port=port, env=environment)


def http_client():
    return httpx.AsyncClient(timeout=60, trust_env=False, verify=False)


class Follower(StreamWatch):
    """An SSE client that checks continuity, and resumes on the next node after a disconnect."""

    def __init__(self, *channels):
        super().__init__()
        self.channels = channels
        self.data = []
        self.connections = 0

    def saw_event(self, channel, envelope):
        self.data.append(envelope["data"])

    @property
    def reasons(self):
        return [resync.reason for resync in self.resyncs]

    async def read(self, http, node):
        """Read one stream until it ends."""
        cursor = self.reopen()
        headers = {"Last-Event-ID": cursor} if cursor else {}
        params = {"channel": self.channels}
        self.connections += 1
        with suppress(httpx.TransportError):
            async with http.stream("GET", f"{node}/v1/stream", params=params, headers=headers) as r:
                if r.is_success:
                    async for chunk in r.aiter_raw():
                        self.feed(chunk)

    def problem(self, text):
        # A rejected stream consists of this frame alone.
        if text != "stream_error came before stream_open":
            super().problem(text)

    @asynccontextmanager
    async def following(self, *nodes):
        async def follow():
            async with http_client() as http:
                for node in itertools.cycle(nodes):
                    await self.read(http, node)
                    await asyncio.sleep(0.05)

        async with asyncio.TaskGroup() as tasks:
            task = tasks.create_task(follow())
            await eventually(lambda: self.held)
            yield self
            task.cancel()
        assert not self.problems

    async def wait_for(self, data):
        await eventually(lambda: data in self.data, 40)
