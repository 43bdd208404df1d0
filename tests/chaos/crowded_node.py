"""Checks what an open stream promises, on a node whose queue of joins is full.

Clients reconnect as an ``EventSource`` does, to a node with one or two slots and a slow broker.
Events are numbered in the order in which they are stored, so the rules need no clock:

- From its first response head on, a client receives every event, or a resync of that channel.
- A mark that is stored after a response's head ends it before a later event of that channel.
- After a revocation or a disconnect, the user's earlier requests receive no later event.
- When nothing happens any more, no stream ends.
"""

import asyncio
import json
import math
import random
from dataclasses import dataclass, field

from tests.chaos.seeds import pin_to_seed
from tests.stream.driver import Exchange
from tests.support.faulty_store import FaultyBroker, FaultyStore, StoreFaults
from tests.support.simulation import SimulatedClock, run_simulated
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.access import Grant
from tidegate.gateway.access.revocation import Revocations
from tidegate.gateway.brokers.base import PublishRequest
from tidegate.gateway.namespaces import Namespace, Namespaces
from tidegate.gateway.node.node import Node
from tidegate.gateway.streams.limits import StreamLimits
from tidegate.gateway.streams.registry import OpenStream, StreamRegistry
from tidegate.gateway.streams.source import StreamSubscription
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.sse import Decoder
from tidegate.stream import EventStream
from tidegate.testing.sinks import MessageFaults

NAMESPACES = Namespaces(
    [
        Namespace(name="big"),
        Namespace(name="small", history_size=4),
        Namespace(name="latest", recovery="latest"),
    ]
)
KEPT = tuple(f"big:{n}" for n in range(8))
NAMES = (*KEPT, "latest:0", "latest:1", "small:0", "small:1")
MARK = b'"tidegate-reauthorize":true'
BUSY_SECONDS = 25
SETTLE_SECONDS = 90
QUIET_SECONDS = 20


class SlowBroker(FaultyBroker):
    """While it is busy, reads take about a second, and some subscribes take several or fail."""

    is_busy = True

    def __init__(self, store, rng):
        super().__init__(store, "node", rng)
        self._delays = rng

    async def subscribe(self, channels):
        if self.is_busy and self._delays.random() < 0.3:
            await asyncio.sleep(self._delays.uniform(0, 6))
        heads = await super().subscribe(channels)
        if self.is_busy and self._delays.random() < 0.1:
            raise BrokerUnavailable("the response was lost")
        return heads

    async def history(self, channel, **options):
        if self.is_busy:
            await asyncio.sleep(self._delays.uniform(0, 1.5))
        return await super().history(channel, **options)


class Visit(Exchange):
    """One request. ``opened_at`` and ``withdrawn_at`` are the numbers of the next event then."""

    def __init__(self, store, channels, cursor):
        super().__init__()
        self._store = store
        self.channels = channels
        self.decoder = Decoder(last_event_id=cursor)
        self.frames = []
        self.opened_at = None
        self.withdrawn_at = math.inf
        self.was_queued = False

    async def send(self, message):
        await super().send(message)
        if message["type"] == "http.response.body":
            self.frames += self.decoder.feed(message["body"])
        elif "tidegate-stream-id" in self.headers:
            self.opened_at = len(self._store.appended)
            self.was_queued = "last-event-id" not in self.headers

    def list_events(self):
        envelopes = [json.loads(frame.data) for frame in self.frames if frame.type == "event"]
        return [(envelope["channel"], envelope["data"]) for envelope in envelopes]

    def list_resynced(self):
        resyncs = [frame for frame in self.frames if frame.type == "state_resync_required"]
        return [json.loads(frame.data)["data"]["channel"] for frame in resyncs]


@dataclass
class Client:
    user: str
    visits: list[Visit] = field(default_factory=list)
    is_revoked: bool = False


class CrowdedNode:
    """One run, which the seed determines.

    Attributes:
        problems: the broken rules.
        early_heads: how many responses started before their stream had joined.
    """

    def __init__(self, seed):
        self._seed = seed
        self.problems = []
        self.early_heads = 0

    def run(self):
        with pin_to_seed(self._seed):
            run_simulated(self._main())
        return self

    def _random(self, what):
        return random.Random(f"{what} {self._seed}")

    async def _main(self):
        loop = asyncio.get_running_loop()
        loop.set_exception_handler(lambda _, context: self.problems.append(str(context)))
        rng = self._random("faults")
        late_or_lost = MessageFaults(lose=0.15, delay=0.3, double=0.05, swap=0.1, max_delay=3)
        messages = rng.choice([MessageFaults(), late_or_lost])
        faults = StoreFaults(messages=messages, latency=0.02)
        # If a mark's message is lost and the mark expires, nothing can reveal it to the node.
        self._marked = KEPT if messages is late_or_lost else NAMES
        self._clock = SimulatedClock()
        self._store = FaultyStore(self._seed, faults=faults, clock=self._clock)
        broker = SlowBroker(self._store, self._random("broker"))
        self._node = Node(
            broker, NAMESPACES, clock=self._clock, monotonic=loop.time, rng=rng.random
        )
        self._revocations = Revocations(clock=self._clock)
        self._registry = StreamRegistry(
            StreamLimits(), self._revocations, clock=self._clock, now=loop.time, rng=rng.random
        )
        clients = [Client(f"user-{number}") for number in range(16)]
        await self._node.start()
        async with asyncio.TaskGroup() as tasks:
            work = [self._publish(broker), self._withdraw(clients)]
            causes = [tasks.create_task(cause) for cause in work]
            browsing = [tasks.create_task(self._browse(client)) for client in clients]
            await asyncio.sleep(BUSY_SECONDS)
            for task in causes:
                task.cancel()
            broker.is_busy = False
            faults.stop()
            await asyncio.sleep(SETTLE_SECONDS)
            settled = {client.user: len(client.visits) for client in clients}
            await asyncio.sleep(QUIET_SECONDS)
            for task in browsing:
                task.cancel()
        await self._node.stop()
        await broker.stop()
        for client in clients:
            self._check(client)
            if len(client.visits) > settled[client.user]:
                self.problems.append(f"{client.user} reconnects without a cause")

    async def _publish(self, broker):
        rng = self._random("publisher")
        while True:
            channel = rng.choice(NAMES)
            for _ in range(rng.choice([1, 1, 3, 8])):
                meta = MARK if channel in self._marked and rng.random() < 0.08 else b""
                payload = b'{"data":%d,"_meta":{%b}}' % (len(self._store.appended), meta)
                policy = NAMESPACES.policy_of(channel)
                request = PublishRequest(
                    channel=channel, type="event", payload=payload, policy=policy
                )
                await broker.publish([request])
            await asyncio.sleep(rng.expovariate(5))

    async def _withdraw(self, clients):
        rng = self._random("operator")
        while True:
            await asyncio.sleep(rng.expovariate(1))
            client = rng.choice(clients)
            earlier = list(client.visits)
            if rng.random() < 0.2:
                client.is_revoked = True
                self._revocations.revoke(user=client.user, until=math.inf)
                await self._registry.dismiss(self._registry.of_user(client.user))
            else:
                await self._registry.disconnect_user(client.user)
            for visit in earlier:
                visit.withdrawn_at = min(visit.withdrawn_at, len(self._store.appended))

    async def _browse(self, client):
        rng = self._random(client.user)
        await asyncio.sleep(rng.uniform(0, BUSY_SECONDS - 5))
        unused = rng.sample(NAMES, 3)
        channels = (unused.pop(),)
        start = rng.choice([{}, {"tail": 1}, {"tail": 3}, {"from_beginning": True}])
        cursor = ""
        while not client.is_revoked:
            if unused and rng.random() < 0.5:
                channels += (unused.pop(),)
            visit = Visit(self._store, channels, cursor)
            client.visits.append(visit)
            request = StreamRequest(channels=channels, cursor=cursor or None, **start)
            source = StreamSubscription(self._node, request, drain=None, knows_cursor=True)
            place = OpenStream(self._registry, Grant(user=client.user), "127.0.0.1", channels)
            stream = EventStream(
                source, visit.request, place=place, clock=self._clock, rng=rng.random
            )
            await stream(visit.scope, visit.receive, visit.send)
            cursor = visit.decoder.last_event_id
            await asyncio.sleep(rng.uniform(0, 3))

    def _check(self, client):
        received = set()
        resynced = set()
        opened_at = {}  # by channel
        for visit in client.visits:
            if visit.opened_at is None:
                continue
            self.early_heads += visit.was_queued
            self._check_ending(client, visit)
            received.update(number for _, number in visit.list_events())
            resynced.update(visit.list_resynced())
            for channel in visit.channels:
                opened_at.setdefault(channel, visit.opened_at)
        if client.is_revoked:
            return
        for event in self._store.appended:
            if event.channel in resynced or event.channel.startswith("latest"):
                continue
            is_promised = event.serial >= opened_at.get(event.channel, math.inf)
            if is_promised and event.serial not in received:
                self.problems.append(f"{client.user} misses {event.serial} of {event.channel}")

    def _check_ending(self, client, visit):
        marks = {}  # the first of each channel
        for event in self._store.appended[visit.opened_at :]:
            if event.channel in visit.channels and MARK in event.publication.payload:
                marks.setdefault(event.channel, event.serial)
        if marks and not visit.complete:
            self.problems.append(f"{client.user} keeps a stream after the marks {marks}")
        for channel, number in visit.list_events():
            if number > marks.get(channel, math.inf):
                self.problems.append(f"{client.user} gets {number} after a mark of {channel}")
            if number >= visit.withdrawn_at:
                self.problems.append(f"{client.user} gets {number} after it has lost access")
