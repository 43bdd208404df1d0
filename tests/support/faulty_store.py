"""An in-process store for several nodes that simulates the failures of real stores."""

from __future__ import annotations

import asyncio
import copy
import random
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    BrokerCapabilities,
    Head,
    HistoryPage,
    Publication,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
)
from tidegate.gateway.brokers.memory import MemoryStore
from tidegate.testing.sinks import FaultySink, MessageFaults

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from tidegate.gateway.brokers.base import BrokerSink


_KINDS: Final = (
    "trimmed",
    "epochs",
    "clock_back",
    "tails_lost",
    "copies",
    "disconnected",
    "refused",
    "answers_lost",
    "short_pages",
)


class StoreFaults(msgspec.Struct, kw_only=True):
    """Fault probabilities of a `FaultyStore`. They can be changed at any time.

    ``trim`` through ``disconnect`` are drawn once per published event.

    Attributes:
        messages: faults of the messages sent to nodes.
        latency: the maximum delay in seconds before a call takes effect, and again before its
            response.
        refuse: a call fails without effect.
        lose_answer: a call takes effect, but its response is lost.
        trim: a history is trimmed below the size in its policy.
        new_epoch: a history is removed, and a new epoch begins.
        clock_back: the store's clock goes back, by up to an hour.
        lose_tail: the store rolls back to its checkpoint, as in a failover. The epoch stays and
            sequence numbers repeat.
        copy: a new checkpoint is taken.
        disconnect: one node is disconnected for up to a second.
        short_page: a history page ends early and is marked incomplete.
    """

    messages: MessageFaults = msgspec.field(default_factory=MessageFaults)
    latency: float = 0.0
    refuse: float = 0.0
    lose_answer: float = 0.0
    trim: float = 0.0
    new_epoch: float = 0.0
    clock_back: float = 0.0
    lose_tail: float = 0.0
    copy: float = 0.0
    disconnect: float = 0.0
    short_page: float = 0.0

    def stop(self) -> None:
        """Stop injecting faults. Faults in progress continue."""
        self.messages.stop()
        self.refuse = self.lose_answer = self.trim = self.new_epoch = 0.0
        self.clock_back = self.lose_tail = self.copy = self.disconnect = self.short_page = 0.0


class Appended(NamedTuple):
    """An entry in the store's fault-free log of appended events.

    Attributes:
        serial: counts the events of all channels, from 0.
        parent: the serial of the event before it; ``None`` for the first of an epoch.
        channel: the channel's name.
        publication: the event as it is stored.
    """

    serial: int
    parent: int | None
    channel: str
    publication: Publication


class _State(NamedTuple):
    """A copy of the store."""

    store: MemoryStore
    tips: dict[str, int | None]


class FaultyStore:
    """A store shared by the brokers of several nodes, with seeded random faults.

    It lives in this process's memory. In a `SimulatedLoop`, runs with the same
    seed are identical.

    Args:
        seed: seeds all random choices.
        faults: the fault probabilities; no faults by default.
        clock: returns seconds since 1970.
        random_bytes: generates epochs and the random part of positions; seeded by default.

    Attributes:
        counts: occurrences of each fault. Each broker counts its own message faults.
        appended: every published event in order, including those lost in a rollback.
    """

    def __init__(
        self,
        seed: int | str = 0,
        *,
        faults: StoreFaults | None = None,
        clock: Callable[[], float] = time.time,
        random_bytes: Callable[[int], bytes] | None = None,
    ) -> None:
        self._seed = seed
        self._rng = random.Random(f"store {seed}")
        self.faults = StoreFaults() if faults is None else faults
        self._clock = clock
        self._clock_offset = 0.0
        self._store = MemoryStore(random_bytes=random_bytes or self._rng.randbytes)
        self._brokers: list[FaultyBroker] = []
        self._made = 0
        self._tips: dict[str, int | None] = {}  # the serial of each channel's head
        self._copy: _State | None = None
        self.appended: list[Appended] = []
        self.counts: dict[str, int] = dict.fromkeys(_KINDS, 0)

    def broker(self, name: str = "node") -> FaultyBroker:
        """Return an unstarted broker. A restarted node needs a new one."""
        self._made += 1
        return FaultyBroker(self, name, random.Random(f"{name} {self._made} {self._seed}"))

    def now(self) -> float:
        """Return the store's time in Unix seconds."""
        return self._clock() + self._clock_offset

    def head(self, channel: str) -> Head:
        """Return a channel's head, without any fault."""
        return self._store.head(channel, self.now())

    def tip(self, channel: str) -> int | None:
        """Return the serial of a channel's newest event; ``None`` if its epoch has none."""
        return self._tips.get(channel)

    def message_counts(self) -> dict[str, int]:
        """Return the message fault counts, summed over all running nodes."""
        totals: dict[str, int] = {}
        for broker in self._brokers:
            for kind, count in broker.message_counts().items():
                totals[kind] = totals.get(kind, 0) + count
        return totals

    # Manual fault injection

    def trim(self, channel: str, keep: int) -> None:
        """Drop all events of a history but the ``keep`` newest ones."""
        found = self._channels.get(channel)
        if found is not None:
            found.keep_newest(keep)
        self.counts["trimmed"] += 1

    def new_epoch(self, channel: str) -> Head:
        """Remove a history, start a new epoch and notify the nodes."""
        head = self._store.remove_history(channel, self.now())
        self._tips[channel] = None
        self.counts["epochs"] += 1
        for broker in self._brokers:
            broker.tell_reset(channel, head)
        return head

    def forget(self, channel: str) -> None:
        """Delete all data of a channel, as a flush does, without notifying the nodes."""
        self._channels.pop(channel, None)
        self._store._to_sweep = []
        self._tips.pop(channel, None)
        self.counts["epochs"] += 1

    def clock_back(self, seconds: float) -> None:
        """Set the store's clock back."""
        self._clock_offset -= seconds
        self.counts["clock_back"] += 1

    def checkpoint(self) -> None:
        """Copy the store as it is now, for `lose_tail`."""
        self._copy = _State(_copy_store(self._store), dict(self._tips))
        self.counts["copies"] += 1

    def lose_tail(self) -> bool:
        """Roll back to the checkpoint without notifying the nodes. Return whether there was one."""
        if self._copy is None:
            return False
        state = self._copy
        # The checkpoint may be restored again.
        self._store = _copy_store(state.store)
        self._tips = dict(state.tips)
        self.counts["tails_lost"] += 1
        return True

    def disconnect(self, broker: FaultyBroker, seconds: float) -> None:
        """Disconnect one node: its calls fail and messages to it are lost."""
        self.counts["disconnected"] += 1
        broker.disconnect(seconds)

    # Atomic operations called by brokers

    def attach(self, broker: FaultyBroker) -> None:
        """Register a started broker."""
        self._brokers.append(broker)

    def detach(self, broker: FaultyBroker) -> None:
        """Unregister a stopped broker."""
        if broker in self._brokers:
            self._brokers.remove(broker)

    def append(self, request: PublishRequest) -> PublishResult | PublishError:
        """Append an event, notify all nodes, then inject random faults."""
        result, publication = self._store.append(request, self.now())
        if publication is not None:
            channel = request.channel
            serial = len(self.appended)
            parent = self._tips.get(channel) if publication.prev else None
            self.appended.append(Appended(serial, parent, channel, publication))
            self._tips[channel] = serial
            for broker in self._brokers:
                broker.tell(channel, publication)
            self._inject_faults(channel)
        return result

    def history(self, channel: str, **options: Any) -> HistoryPage:
        """Read a page."""
        return self._store.history(channel, self.now(), **options)

    def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store a snapshot."""
        return self._store.put_snapshot(channel, state, position, self.now())

    def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return a snapshot."""
        return self._store.get_snapshot(channel)

    # Internals

    @property
    def _channels(self) -> dict[str, Any]:
        return self._store._channels

    def _inject_faults(self, channel: str) -> None:
        """Inject each fault with its probability."""
        faults = self.faults
        draw = self._rng.random
        if draw() < faults.copy:
            self.checkpoint()
        if draw() < faults.trim:
            self.trim(channel, self._rng.choice((0, 0, 1, 2, 5, 20)))
        if draw() < faults.clock_back:
            self.clock_back(self._rng.uniform(0.0, 3600.0))
        if draw() < faults.new_epoch:
            self.new_epoch(channel)
        if draw() < faults.lose_tail:
            self.lose_tail()
        if draw() < faults.disconnect:
            self.disconnect(self._rng.choice(self._brokers), self._rng.uniform(0.0, 1.0))


def _copy_store(store: MemoryStore) -> MemoryStore:
    """Copy a store's mutable state, sharing its events and its random source."""
    clone = copy.copy(store)
    state = vars(clone)
    state["_channels"] = _copy_channels(state["_channels"])
    state["_key_queues"] = {ttl: queue.copy() for ttl, queue in state["_key_queues"].items()}
    state["_to_sweep"] = []
    return clone


def _copy_channels(channels: dict[str, Any]) -> dict[str, Any]:
    copies: dict[str, Any] = {}
    for name, channel in channels.items():
        twin = copies[name] = copy.copy(channel)
        twin.entries = list(channel.entries)
        twin.keys = dict(channel.keys)
    return copies


class FaultyBroker:
    """One node's broker over a `FaultyStore`; see `tidegate.gateway.brokers.Broker`.

    ``name`` is the node's name. ``rng`` decides each call's latency and whether it fails.
    """

    capabilities: Final = BrokerCapabilities(durable=True, shared=True)

    def __init__(self, store: FaultyStore, name: str, rng: random.Random) -> None:
        self._store = store
        self.name = name
        self._rng = rng
        self._sink: FaultySink | None = None
        self._subscribed: set[str] = set()
        self._connected = True
        self._reconnect: asyncio.TimerHandle | None = None
        self._publishing = asyncio.Lock()

    def message_counts(self) -> dict[str, int]:
        """Return this node's message fault counts."""
        return {} if self._sink is None else dict(self._sink.counts)

    # Called by the store

    def tell(self, channel: str, publication: Publication) -> None:
        """Send an event to the node if it is subscribed, subject to message faults."""
        if self._sink is not None and self._connected and channel in self._subscribed:
            self._sink.on_publication(channel, publication)

    def tell_reset(self, channel: str, head: Head) -> None:
        """Notify the node of a new epoch, subject to message faults."""
        if self._sink is not None and self._connected and channel in self._subscribed:
            self._sink.on_reset(channel, head)

    def disconnect(self, seconds: float) -> None:
        """Lose the connection for a time."""
        if self._sink is None or not self._connected:
            return
        self._connected = False
        self._sink.on_disconnected()
        self._reconnect = asyncio.get_running_loop().call_later(seconds, self._connect)

    def _connect(self) -> None:
        self._reconnect = None
        if self._sink is not None:
            self._connected = True
            self._sink.on_reconnected()

    # The Broker interface

    async def start(self, sink: BrokerSink) -> None:
        """Start delivering to ``sink``. Raises `RuntimeError` if already running."""
        if self._sink is not None:
            raise RuntimeError("the broker is already running")
        self._sink = FaultySink(sink, self._store.faults.messages, self._rng)
        self._connected = True
        self._store.attach(self)

    async def stop(self) -> None:
        """Detach from the store and drop all subscriptions. Idempotent."""
        self._store.detach(self)
        if self._sink is not None:
            self._sink.close()
            self._sink = None
        if self._reconnect is not None:
            self._reconnect.cancel()
            self._reconnect = None
        self._subscribed.clear()

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append events and deliver them; see `Broker.publish`."""
        try:
            # The lock preserves call order.
            async with self._publishing:
                await self._pause()
                self._refuse()
                results = [self._append(request) for request in batch]
            await self._answer()
        except _ResponseLostError as error:
            return [_failed(request, error, certain=False) for request in batch]
        except BrokerUnavailable as error:
            return [_failed(request, error, certain=True) for request in batch]
        return results

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Start receiving the events of ``channels``; see `Broker.subscribe`."""
        names = list(channels)

        def subscribe() -> dict[str, Head]:
            self._subscribed.update(names)
            return {name: self._store.head(name) for name in names}

        return await self._call(subscribe)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop receiving the events of ``channels``."""
        names = list(channels)
        await self._call(lambda: self._subscribed.difference_update(names))

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head; see `Broker.history`."""
        if limit > 1 and self._rng.random() < self._store.faults.short_page:
            self._store.counts["short_pages"] += 1
            limit = self._rng.randint(1, min(limit, 8))
        return await self._call(
            lambda: self._store.history(
                channel, after=after, limit=limit, newest_first=newest_first
            )
        )

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the heads of channels; see `Broker.heads`."""
        names = list(channels)
        return await self._call(lambda: {name: self._store.head(name) for name in names})

    async def remove_history(self, channel: str) -> Head:
        """Drop a channel's events and snapshot; see `Broker.remove_history`."""
        return await self._call(lambda: self._store.new_epoch(channel))

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        return await self._call(lambda: self._store.put_snapshot(channel, state, position))

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        return await self._call(lambda: self._store.get_snapshot(channel))

    # Call failures

    async def _call[T](self, effect: Callable[[], T]) -> T:
        await self._pause()
        self._refuse()
        result = effect()
        await self._answer()
        return result

    def _append(self, request: PublishRequest) -> PublishResult | PublishError:
        try:
            return self._store.append(request)
        except Exception as error:  # noqa: BLE001 - one bad item does not touch the others
            return PublishError(
                channel=request.channel, code="broker_error", error=repr(error), certain=True
            )

    async def _pause(self) -> None:
        latency = self._store.faults.latency
        if latency > 0.0:
            await asyncio.sleep(self._rng.uniform(0.0, latency))

    def _refuse(self) -> None:
        if self._sink is None:
            raise BrokerUnavailable("the broker is not running")
        if not self._connected:
            raise BrokerUnavailable("the broker is not connected")
        if self._rng.random() < self._store.faults.refuse:
            self._store.counts["refused"] += 1
            raise BrokerUnavailable("the broker rejected the call")

    async def _answer(self) -> None:
        await self._pause()
        if self._rng.random() < self._store.faults.lose_answer:
            self._store.counts["answers_lost"] += 1
            raise _ResponseLostError("the broker's response was lost")


class _ResponseLostError(BrokerUnavailable):
    """The call took effect, but its response was lost."""


def _failed(request: PublishRequest, error: Exception, *, certain: bool) -> PublishError:
    return PublishError(
        channel=request.channel, code="broker_unavailable", error=str(error), certain=certain
    )
