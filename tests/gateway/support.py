"""A node on a real store, whose deliveries and responses a test can delay, drop or fail."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from copy import deepcopy

import msgspec
import pytest

from tests.support.servers import eventually
from tests.support.simulation import SimulatedLoop
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import HistoryPolicy, PublishRequest
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.http.payloads import channel_cursor
from tidegate.gateway.namespaces import Namespace, Namespaces
from tidegate.gateway.node.node import Node
from tidegate.gateway.subscription.stream_request import StreamRequest

simulated = pytest.mark.parametrize(
    "anyio_backend", [("asyncio", {"loop_factory": SimulatedLoop})], ids=["simulated"]
)
"""Skips the waits of a test that has no sockets or threads. A `hub` follows the simulated time."""


class HeldBroker(MemoryBroker):
    """A memory broker whose deliveries and operations a test can intercept.

    Attributes:
        holding: messages are kept in ``held`` instead of delivered.
        calls: the operations called, by name, with their arguments.
        gates: an operation waits for the event stored under its name.
        failures: an operation raises the error stored under its name.
        lost: an operation runs, and then raises the error stored under its name.
        responses: an operation runs, and then waits for the event stored under its name.
    """

    def __init__(self, **options):
        super().__init__(**options)
        self.holding = False
        self.held = []
        self.calls = []
        self.gates = {}
        self.failures = {}
        self.lost = {}
        self.responses = {}

    def back_up(self):
        return deepcopy(self._store)

    def restore(self, backup):
        """Replace all histories without notifying the node."""
        self._store = backup

    async def start(self, sink):
        self.outer = sink
        await super().start(_Holding(self, sink))

    def release(self, *numbers):
        """Deliver the held messages with these indexes, or all of them in order."""
        messages = [self.held[n] for n in numbers] if numbers else self.held
        for channel, publication in list(messages):
            self.outer.on_publication(channel, publication)
        if not numbers:
            self.held.clear()

    async def subscribe(self, channels):
        channels = list(channels)
        return await self._guarded(
            "subscribe", channels, lambda: super(HeldBroker, self).subscribe(channels)
        )

    async def unsubscribe(self, channels):
        channels = list(channels)
        return await self._guarded(
            "unsubscribe", channels, lambda: super(HeldBroker, self).unsubscribe(channels)
        )

    async def history(self, channel, **options):
        return await self._guarded(
            "history",
            (channel, options),
            lambda: super(HeldBroker, self).history(channel, **options),
        )

    async def heads(self, channels):
        channels = list(channels)
        return await self._guarded(
            "heads", channels, lambda: super(HeldBroker, self).heads(channels)
        )

    async def _guarded(self, name, arguments, call):
        self.calls.append((name, arguments))
        if name in self.gates:
            await self.gates[name].wait()
        if name in self.failures:
            raise self.failures[name]
        answer = await call()
        if name in self.responses:
            await self.responses[name].wait()
        if name in self.lost:
            raise self.lost[name]
        return answer

    def count(self, name):
        return sum(called == name for called, _ in self.calls)


class _Holding:
    def __init__(self, broker, sink):
        self._broker = broker
        self._sink = sink

    def on_publication(self, channel, publication):
        if self._broker.holding:
            self._broker.held.append((channel, publication))
        else:
            self._sink.on_publication(channel, publication)

    def __getattr__(self, name):
        return getattr(self._sink, name)


def unavailable():
    return BrokerUnavailable("the broker is away")


def payload(data):
    return msgspec.json.encode({"data": data, "_meta": {"serverTimestamp": 1}})


class Hub:
    """A node and its broker, with shorthand methods for tests."""

    def __init__(self, node, broker):
        self.node = node
        self.broker = broker

    async def publish(self, channel, *data, **options):
        policy = self.node.namespaces.policy_of(channel)
        batch = [
            PublishRequest(
                channel=channel, type="m", payload=payload(value), policy=policy, **options
            )
            for value in data
        ]
        results = await self.broker.publish(batch)
        return [result.position for result in results]

    def stream(self, *channels, **options):
        return self.node.subscribe(StreamRequest(channels=channels, **options))

    async def joined(self, *channels, **options):
        stream = self.stream(*channels, **options)
        await stream.joined()
        return stream

    async def reader(self, *channels, **options):
        """Open a stream, and read the frames that it has at once."""
        return Reader(await self.joined(*channels, **options)).take()

    async def cursor(self, channel, position):
        """Return the cursor that another node would have issued."""
        heads = await self.broker.heads([channel])
        return channel_cursor(channel, heads[channel].epoch, position)


@asynccontextmanager
async def hub(*namespaces, broker=None, **options):
    broker = HeldBroker() if broker is None else broker
    options.setdefault("monotonic", asyncio.get_running_loop().time)
    node = Node(broker, Namespaces(namespaces), name="n", **options)
    await node.start()
    try:
        yield Hub(node, broker)
    finally:
        await node.stop()
        await broker.stop()


class Reader:
    """Reads and records a stream's frames."""

    def __init__(self, stream):
        self.stream = stream
        self.frames = []

    def take(self):
        while taken := self.stream.take():
            self.frames += taken
        return self

    async def until(self, condition):
        """Read until a condition on this reader holds."""
        await eventually(lambda: condition(self.take()))
        return self

    async def for_a_second(self):
        """Read for a `simulated` second, which ends before the idle check can repair anything."""
        for _ in range(20):
            await asyncio.sleep(0.05)
            self.take()
        return self

    async def until_types(self, *types):
        return await self.until(lambda reader: reader.types[-len(types) :] == list(types))

    async def events(self, *data):
        """Read until the events with exactly this data have arrived."""
        await self.until(lambda reader: len(reader.data) >= len(data))
        assert self.data == list(data)
        return self

    @property
    def types(self):
        return [frame.type for frame in self.frames]

    @property
    def data(self):
        return [frame.data for frame in self.frames if frame.id is not None]

    def of(self, type_):
        return [frame for frame in self.frames if frame.type == type_]

    @property
    def resyncs(self):
        return [frame.data["reason"] for frame in self.of("state_resync_required")]

    @property
    def cursor(self):
        return self.frames[-1].cursor


def damaged(text):
    """Return a cursor, position or ticket with its last character changed."""
    return text[:-1] + ("0" if text[-1] != "0" else "1")


async def settled(loops=20):
    """Run all callbacks that are ready."""
    for _ in range(loops):
        await asyncio.sleep(0)


__all__ = [
    "HeldBroker",
    "HistoryPolicy",
    "Hub",
    "Namespace",
    "Reader",
    "damaged",
    "hub",
    "payload",
    "settled",
    "simulated",
    "unavailable",
]
