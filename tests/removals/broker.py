"""A broker with slow subscribes and unreliable notifications, which records what it has done."""

import asyncio
import math
from collections import defaultdict
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.removals.clock import now
from tests.removals.scenario import Fault
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers import (
    BrokerCapabilities,
    Head,
    HistoryPage,
    Publication,
    PublishResult,
)
from tidegate.gateway.wire.position import make_position

EPOCH = "e1"
RATE = 100  # the channels per second that a limited broker subscribes to
MAX_STALL = 4.0
MAX_LAG = 1.0


@dataclass
class Record:
    """A stored event and its fate. The last three fields are about the nodes' brokers."""

    channel: str
    event: Publication
    stored_at: float
    left_history_at: float = math.inf
    notified_at: dict = field(default_factory=dict)
    lost_for: set = field(default_factory=set)
    follows_loss_for: set = field(default_factory=set)


class Period(NamedTuple):
    start: float
    end: float


class Store:
    """The history that all nodes share. A channel's events expire together, as on Redis."""

    def __init__(self):
        self.records = {}  # by position
        self.brokers = []
        self._heads = {}
        self._histories = {}

    def get_head(self, channel):
        return Head(EPOCH, self._heads.get(channel, ""))

    def list_history(self, channel):
        history = self._histories.get(channel, ())
        return [record for record in history if now() < record.left_history_at]

    def append(self, request):
        channel = request.channel
        place = {
            "position": make_position(len(self.records) + 1, bytes(4)),
            "prev": self.get_head(channel).position,
            "epoch": EPOCH,
        }
        event = Publication(type=request.type, payload=request.payload, **place)
        record = Record(channel, event, stored_at=now())
        self.records[event.position] = record
        self._heads[channel] = event.position

        history = [*self.list_history(channel), record]
        while len(history) > request.policy.size:
            history.pop(0).left_history_at = now()
        for retained in history:
            retained.left_history_at = now() + request.policy.ttl
        self._histories[channel] = history

        for broker in self.brokers:
            broker.notify(record)
        return PublishResult(channel=channel, **place)


class NodeBroker:
    """One node's connection to the store. The scenario's broker decides how it subscribes:

    bulk      in two round trips, as on Redis and PostgreSQL
    early     delivery starts after a round trip, and the heads are read at `RATE`, as on NATS
    ordered   calls complete in order at `RATE`, and delivery starts only then
    shared    likewise, but all calls in flight share that rate

    Attributes:
        confirmed: the channels whose subscribe has returned.
        subscribes: by channel, the `Period` of each successful subscribe.
        fails_until: subscribes that start before this time fail.
    """

    capabilities = BrokerCapabilities(durable=True, shared=True)

    def __init__(self, store, scenario, name):
        self.subscribes_in_bulk = scenario.broker == "bulk"
        self.confirmed = set()
        self.subscribes = defaultdict(list)
        self.fails_until = 0.0
        self._store = store
        self._scenario = scenario
        self._rng = scenario.create_random(f"broker {name}")
        self._listening = set()
        self._unread_losses = set()  # channels with a lost notification, until their next read
        self._in_flight = 0
        self._free_at = 0.0
        self._last_delivery_at = 0.0

    async def start(self, sink):
        self._sink = sink
        self._store.brokers.append(self)

    async def stop(self):
        self._listening.clear()

    async def subscribe(self, channels):
        names = list(channels)
        kind = self._scenario.broker
        started_at = now()
        await self._travel()
        if started_at < self.fails_until:
            raise BrokerUnavailable("the connection was reset")
        if kind in ("bulk", "early"):
            self._listening.update(names)
        await self._travel(may_stall=True)
        if kind in ("early", "ordered"):
            await self._wait_in_order(len(names))
        elif kind == "shared":
            await self._share_rate(len(names))
        self._listening.update(names)
        self.confirmed.update(names)
        period = Period(started_at, now())
        for name in names:
            self.subscribes[name].append(period)
            self._unread_losses.discard(name)
        return {name: self._store.get_head(name) for name in names}

    async def unsubscribe(self, channels):
        names = list(channels)
        self._listening.difference_update(names)
        self.confirmed.difference_update(names)

    async def heads(self, channels):
        names = list(channels)
        await self._travel()
        return {name: self._store.get_head(name) for name in names}

    async def history(self, channel, *, after=None, limit=1000, newest_first=False):
        await self._travel(may_stall=True)
        events = [record.event for record in self._store.list_history(channel)]
        if newest_first:
            events.reverse()
            if after is not None:
                events = [event for event in events if event.position < after]
        else:
            self._unread_losses.discard(channel)
            if after is not None:
                events = [event for event in events if event.position > after]
        head = self._store.get_head(channel)
        return HistoryPage(publications=events[:limit], head=head, complete=len(events) <= limit)

    async def publish(self, batch):
        return [self._store.append(request) for request in batch]

    async def get_snapshot(self, channel):
        return None

    def notify(self, record):
        """Send the node an event's notification. A late notification holds back the later ones."""
        if record.channel not in self._listening:
            return
        if record.channel in self._unread_losses:
            record.follows_loss_for.add(self)
        if self._scenario.has(Fault.LOSSES) and self._rng.random() < 0.1:
            record.lost_for.add(self)
            self._unread_losses.add(record.channel)
            return
        delay = 0.001
        if self._scenario.has(Fault.LAG) and self._rng.random() < 0.05:
            delay = self._rng.uniform(0, MAX_LAG)
        due_at = max(self._last_delivery_at + 1e-6, now() + delay)
        self._last_delivery_at = due_at
        record.notified_at[self] = due_at
        loop = asyncio.get_running_loop()
        loop.call_at(due_at, self._sink.on_publication, record.channel, record.event)

    async def _travel(self, *, may_stall=False):
        seconds = self._rng.uniform(0.001, 0.02)
        if may_stall and self._scenario.has(Fault.STALLS) and self._rng.random() < 0.2:
            seconds += self._rng.uniform(0, MAX_STALL)
        await asyncio.sleep(seconds)

    async def _wait_in_order(self, count):
        self._free_at = max(self._free_at, now()) + count / RATE
        await asyncio.sleep(self._free_at - now())

    async def _share_rate(self, count):
        width = min(count, 64)  # a call has this many channels in flight at once
        self._in_flight += width
        try:
            while count > 1e-6:
                rate = RATE * width / self._in_flight
                seconds = min(0.25, count / rate)
                count -= seconds * rate
                await asyncio.sleep(seconds)
        finally:
            self._in_flight -= width
