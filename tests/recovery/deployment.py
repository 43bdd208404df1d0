"""A node with a relay, two workers, and numbered events on every path through them."""

import asyncio
import itertools
import json
from collections import defaultdict
from contextlib import asynccontextmanager
from functools import partial

import httpx

from tests.chaos.deployment import SOURCE
from tests.chaos.processes import Process, start
from tests.recovery.application import Queued, Relayed, Streamed
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tidegate import EventBus
from tidegate.client import Publisher
from tidegate.errors import TidegateError
from tidegate.events.sql import upgrade
from tidegate.sse import Decoder

RELAYS = ["relay to live", "relay to stream"]
CONSUMERS = ["async consumer", "plain consumer", "lease consumer"]
# The publishers behind the fault proxy: the role of their server, and where their events arrive.
PUBLISHERS = {
    "broker publisher": ("broker", "broker"),
    "outbox publisher": ("database", "relay to live"),
    "stream publisher": ("streams", "async consumer"),
}
PATHS = ["broker", *RELAYS, *CONSUMERS, "durable handler", *PUBLISHERS]
BURST = 10  # Endless traffic would outrun the handlers on a busy machine.
CONFIG = """
gateway.broker = "{broker}"
[events]
database.url = "{database}"
{section}.url = "{streams}"
inbox.mode = "transactional"
transports.outbox.enabled = true
transports.live.enabled = true
transports.{transport}.enabled = true
routing = [
  {{ pattern = "test.relayed", transports = ["outbox", "live", "{transport}"] }},
  {{ pattern = "test.queued", transports = ["outbox", "memory"] }},
  {{ pattern = "test.streamed", transports = ["{transport}"] }},
]
"""


class Deployment:
    """All timeouts and limits have their defaults.

    `accepted` has the events sent on each path, and `errors` what each publisher has raised.
    """

    def __init__(self, stack, folder, *, broker, streams, database):
        def configure(path, way):
            servers = {"broker": broker, "streams": streams, "database": database}
            urls = {name: getattr(server, way) for name, server in servers.items()}
            path.write_text(
                CONFIG.format(section=streams.section, transport=streams.transport, **urls)
            )
            return path

        ports = {name: str(free_port()) for name in ("node", "worker", "local")}
        serve = [
            "tidegate",
            "serve",
            "--dev",
            "--port",
            ports["node"],
            "--pid-file",
            folder / "pid",
        ]
        node = Process(folder / "node", SOURCE, serve, banner="Tidegate serves")
        node.arguments += ["--config", node.config]
        self._processes = [node]
        for name, build in ("worker", "build"), ("local", "build_local"):
            work = ["tidegate", "worker", f"tests.recovery.application:{build}"]
            work += ["--metrics-port", ports[name]]
            self._processes.append(Process(folder / name, SOURCE, work, banner="The worker is"))
        for process in self._processes:
            configure(process.config, "url")
            stack.callback(process.kill)
        self.urls = {name: f"http://{HOST}:{port}" for name, port in ports.items()}
        self.accepted = {path: [] for path in PATHS}
        self.errors = defaultdict(set)
        self.numbers = itertools.count()
        self._streamed = []
        self._database, self._broker = database, broker
        self._bus = EventBus.from_config(configure(folder / "test.toml", "direct"), relay=False)
        self._proxied_bus = EventBus.from_config(node.config, relay=False)
        self._publisher = Publisher(broker=broker.url, retries=False)
        limits = httpx.Limits(max_keepalive_connections=0)  # the node closes idle connections
        self._http = httpx.AsyncClient(trust_env=False, timeout=180, limits=limits)

    @asynccontextmanager
    async def run(self):
        await upgrade(self._database.direct)
        if self._broker.direct.startswith("postgres"):
            await upgrade(self._broker.direct)
        self._database.query("CREATE TABLE handled (path TEXT, number INT, id SERIAL)")
        await asyncio.to_thread(start, *self._processes)
        url = f"{self.urls['node']}/v1/stream?channel=direct&channel=relayed"
        async with (
            self._bus,
            self._proxied_bus,
            self._publisher,
            self._http,
            self._http.stream("GET", url) as response,
        ):
            opened = asyncio.Event()
            async with asyncio.TaskGroup() as group:
                reader = group.create_task(self._read(response, opened))
                await asyncio.wait_for(opened.wait(), 60)
                yield self
                reader.cancel()

    def mark(self):
        """Let each sender send another `BURST`, and return a number below all of its events."""
        self._mark = next(self.numbers)
        return self._mark

    @asynccontextmanager
    async def traffic(self):
        async def repeat(paths, send):
            while not done.is_set():
                if sum(number > self._mark for number in self.accepted[paths[0]]) < BURST:
                    await attempt(paths, send, next(self.numbers))
                await asyncio.sleep(0.25)

        async def attempt(paths, send, number):
            try:
                await send(number)
            except (TidegateError, TimeoutError, httpx.HTTPStatusError) as error:
                self.errors[paths[0]].add(str(error))
            else:
                for path in paths:
                    self.accepted[path].append(number)

        self.mark()
        done = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for paths, send in (
                (["broker"], self._post),
                (RELAYS, partial(_publish, self._bus, Relayed)),
                (CONSUMERS, partial(_publish, self._bus, Streamed)),
                (["durable handler"], partial(_publish, self._bus, Queued)),
                (["broker publisher"], self._publish_to_broker),
                (["outbox publisher"], partial(_publish, self._proxied_bus, Relayed)),
                (["stream publisher"], partial(_publish, self._proxied_bus, Streamed)),
            ):
                group.create_task(repeat(paths, send))
            yield
            done.set()

    async def get(self, process, path):
        return await self._http.get(self.urls[process] + path)

    def received(self):
        found = defaultdict(list)
        handled = self._database.query("SELECT path, number FROM handled ORDER BY id")
        self._streamed += self._processes[1].read_records()
        for path, number in self._streamed + handled:
            found[path].append(number)
        for path, (_, arrival) in PUBLISHERS.items():
            found[path] = [number for number in found[arrival] if number in self.accepted[path]]
        return found

    async def _post(self, number):
        event = {"channel": "direct", "type": "direct", "data": {"number": number}}
        response = await self._http.post(f"{self.urls['node']}/v1/publish", json=event)
        if "error" in response.raise_for_status().json()["results"][0]:
            raise TidegateError(response.text)

    async def _publish_to_broker(self, number):
        await self._publisher.publish("direct", "direct", {"number": number})

    async def _read(self, response, opened):
        decoder = Decoder()
        async for chunk in response.aiter_bytes():
            for event in decoder.feed(chunk):
                opened.set()
                assert event.type != "state_resync_required", event
                if path := {"direct": "broker", "test.relayed": "relay to live"}.get(event.type):
                    self._streamed.append((path, json.loads(event.data)["data"]["number"]))
        raise AssertionError("the stream ended")


async def _publish(bus, kind, number):
    await bus.publish(kind(number), key="key")
