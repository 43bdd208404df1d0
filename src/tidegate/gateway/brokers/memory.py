"""A single-node broker that keeps history in memory. A restart starts new epochs."""

from __future__ import annotations

import asyncio
import logging
import math
import os
import struct
import time
from bisect import bisect_left, bisect_right
from collections import deque
from functools import partial
from itertools import accumulate, chain
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from tidegate.channel.budget import history_budget
from tidegate.errors import BrokerUnavailable, SnapshotAhead
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    PAGE_BYTES,
    SNAPSHOT_TTL,
    BrokerCapabilities,
    Head,
    HistoryPage,
    HistoryPolicy,
    Publication,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
    build_error,
    find_newest_number,
    lookup_policy,
)
from tidegate.gateway.wire.position import NONE, is_position, make_position, next_number

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

    from tidegate.gateway.brokers.base import BrokerSink

__all__ = [
    "KEEP_SECONDS",
    "MemoryBroker",
    "MemoryStore",
    "keep_seconds",
    "list_channels",
    "make_epoch",
]

KEEP_SECONDS: Final = 24 * 3600.0
"""The minimum time for which an unused channel keeps its epoch and head."""

_SWEEP_SECONDS: Final = 10.0
_SWEEP_CHANNELS: Final = 1000

_EVENT_OVERHEAD: Final = 300
_TAG_BYTES: Final = 400
_KEY_OVERHEAD: Final = 500
"""Estimated memory for the Python objects around a payload, a tag and an idempotency key."""

_WARNING_SECONDS: Final = 60.0

_log = logging.getLogger("tidegate.gateway")
_position = attrgetter("position")


def make_epoch(random_bytes: Callable[[int], bytes]) -> str:
    """Return the name of a new epoch: 16 hexadecimal digits."""
    return random_bytes(8).hex()


def keep_seconds(policy: HistoryPolicy) -> float:
    """Return how long a channel's epoch and head outlive its last use."""
    return max(KEEP_SECONDS, 2 * policy.ttl, policy.idempotency_ttl)


def _memory_size(publication: Publication) -> int:
    size = len(publication.payload) + _EVENT_OVERHEAD
    return size + _TAG_BYTES * len(publication.tags) if publication.tags else size


def _random_parts(random_bytes: Callable[[int], bytes]) -> Callable[[], bytes]:
    """Return a source of 4 random bytes that needs no system call per position."""
    if random_bytes is not os.urandom:
        return partial(random_bytes, 4)
    blocks = iter(lambda: struct.unpack("4s" * 256, os.urandom(1024)), None)
    parts = chain.from_iterable(blocks)
    # A closure, so that a deep copy of the store cannot repeat the buffered bytes.
    return lambda: next(parts)


_NO_ENTRIES: Final[list[Publication | None]] = []
_NO_KEYS: Final[dict[str, tuple[float, PublishResult]]] = {}
"""Read-only placeholders shared by empty channels."""


class _Channel:
    """One channel. Its events are ``entries[first:]``; earlier slots are ``None``."""

    __slots__ = (
        "__weakref__",
        "entries",
        "epoch",
        "expires",
        "first",
        "keep",
        "keys",
        "number",
        "policy",
        "position",
        "prev",
        "retained_bytes",
        "since",
        "snapshot",
        "snapshot_ttl",
        "used",
        "version",
    )

    def __init__(self, epoch: str, now: float) -> None:
        self.epoch = epoch
        self.position = NONE
        self.prev = NONE
        self.number = 0  # the last event's number, across epochs
        self.since = NONE  # the last position of earlier epochs
        self.version: int | None = None
        self.entries: list[Publication | None] = _NO_ENTRIES
        self.first = 0
        self.expires = 0.0
        self.keys: dict[str, tuple[float, PublishResult]] = _NO_KEYS
        self.snapshot: Snapshot | None = None
        self.used = now
        self.policy: HistoryPolicy | None = None
        self.keep = KEEP_SECONDS
        self.snapshot_ttl = SNAPSHOT_TTL
        self.retained_bytes = 0

    @property
    def kept_until(self) -> float:
        has_state = self.snapshot is not None or self.version is not None
        return self.used + max(self.keep, self.snapshot_ttl if has_state else 0)

    @property
    def head(self) -> Head:
        return Head(self.epoch, self.position)

    def expire(self, now: float) -> None:
        if now >= self.expires and self.entries:
            self.clear()

    def clear(self) -> None:
        self.entries = _NO_ENTRIES
        self.first = self.retained_bytes = 0
        history_budget.update(self)

    def add(self, publication: Publication, size: int) -> None:
        if not size:
            self.clear()
            return
        if self.entries is _NO_ENTRIES:
            self.entries = []
            history_budget.track(self)
        self.entries.append(publication)
        self.retained_bytes += _memory_size(publication)
        if len(self.entries) - self.first > size:
            self.keep_newest(size)
        history_budget.update(self)

    def keep_newest(self, count: int) -> None:
        while len(self.entries) - self.first > count:
            self._drop_oldest()

    def trim(self, max_bytes: int) -> None:
        while self.retained_bytes > max_bytes:
            self._drop_oldest()

    def _drop_oldest(self) -> None:
        entries = self.entries
        oldest = entries[self.first]
        assert oldest is not None  # noqa: S101 - only slots before `first` are empty
        self.retained_bytes -= _memory_size(oldest)
        entries[self.first] = None
        self.first += 1
        if self.first >= 64 and 2 * self.first >= len(entries):
            del entries[: self.first]
            self.first = 0


class MemoryStore:
    """All channel histories, within the process's memory budget. Synchronous, without I/O.

    Methods take Unix time as ``now``. Positions keep increasing even if the clock goes back.

    Args:
        random_bytes: returns the given number of random bytes.
    """

    def __init__(self, *, random_bytes: Callable[[int], bytes] = os.urandom) -> None:
        self._random_bytes = random_bytes
        self._random_part = _random_parts(random_bytes)
        self._channels: dict[str, _Channel] = {}
        # Keys in insertion order, with one queue per TTL so that each is also in expiry order.
        self._key_queues: dict[float, deque[tuple[float, str, str]]] = {}
        self._key_bytes = 0
        self._snapshot_bytes = 0
        self._next_warning = -math.inf
        self._to_sweep: list[str] = []
        history_budget.reserve(self)

    @property
    def retained_bytes(self) -> int:
        """Estimated memory for keys and snapshots. Each channel accounts for its own events."""
        return self._key_bytes + self._snapshot_bytes

    def __len__(self) -> int:
        """Return the number of channels."""
        return len(self._channels)

    def append(
        self, request: PublishRequest, now: float
    ) -> tuple[PublishResult | PublishError, Publication | None]:
        """Append an event, and return the result and the publication to deliver, if any."""
        name = request.channel
        channel = self._channels.get(name)
        if channel is None:
            channel = self._create(name, now)
        key = request.idempotency_key
        if key is not None:
            known = channel.keys.get(key)
            if known is not None and now < known[0]:
                return known[1], None
        policy = request.policy
        version = request.version
        if version is not None and channel.version is not None and version <= channel.version:
            result = PublishResult(
                channel=name,
                position=channel.position,
                epoch=channel.epoch,
                prev=channel.prev,
                suppressed=True,
            )
            publication = None
        else:
            try:
                number = next_number(channel.number, int(now * 1000))
                position = make_position(number, self._random_part())
            except (ValueError, OverflowError) as error:
                problem = f"cannot create a position: {error}"
                return build_error(request, problem, code="broker_error"), None
            prev = channel.position
            publication = Publication(
                position=position,
                prev=prev,
                epoch=channel.epoch,
                type=request.type,
                payload=request.payload,
                tags=request.tags,
                version=version,
            )
            if now >= channel.expires:
                channel.clear()
            channel.add(publication, policy.size)
            channel.expires = now + policy.ttl
            channel.number = number
            channel.prev = prev
            channel.position = position
            if version is not None:
                channel.version = version
            if policy is not channel.policy:
                channel.policy = policy
                channel.keep = keep_seconds(policy)
                channel.snapshot_ttl = policy.snapshot_ttl
            result = PublishResult(channel=name, position=position, epoch=channel.epoch, prev=prev)
        channel.used = now
        if key is not None:
            self._remember(channel, key, now, policy.idempotency_ttl, result)
        return result, publication

    def head(self, channel: str, now: float) -> Head:
        """Return a channel's head, creating an epoch if needed."""
        found = self._used(channel, now)
        return Head(found.epoch, found.position)

    def history(
        self,
        channel: str,
        now: float,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page; see `Broker.history`."""
        found = self._used(channel, now)
        found.expire(now)
        entries = found.entries
        low = found.first
        high = len(entries)
        if after is not None:
            if newest_first:
                high = bisect_left(entries, after, low, high, key=_position)
            else:
                low = bisect_right(entries, after, low, high, key=_position)
        count = high - low if high - low < limit else max(limit, 0)
        # Only slots before `first` are empty.
        page: list[Any] = (
            entries[high - count : high][::-1] if newest_first else entries[low : low + count]
        )
        if found.retained_bytes > PAGE_BYTES:
            sizes = accumulate(len(publication.payload) for publication in page)
            del page[bisect_left(list(sizes), PAGE_BYTES) + 1 :]
        return HistoryPage(publications=page, head=found.head, complete=len(page) == high - low)

    def remove_history(self, channel: str, now: float) -> Head:
        """Drop a channel's events and snapshot; return the empty head of its new epoch."""
        found = self._used(channel, now)
        found.clear()
        found.epoch = make_epoch(self._random_bytes)
        found.since = found.position or found.since
        found.position = found.prev = NONE
        found.version = None
        self._drop_snapshot(found)
        history_budget.update(self)
        return found.head

    def put_snapshot(
        self,
        channel: str,
        state: bytes,
        position: str,
        now: float,
        policy: HistoryPolicy | None = None,
    ) -> Snapshot:
        """Store the state at a position.

        Raises:
            BrokerUnavailable: snapshots have used up their share of the memory budget.
            SnapshotAhead: see `Broker.put_snapshot`.
        """
        found = self._used(channel, now)
        stored = found.snapshot
        # Positions keep rising across epochs, so those up to `since` belong to a removed history.
        reached = position == NONE or found.since < position <= found.position
        if (
            not is_position(position)
            or not reached
            or (stored is not None and stored.epoch == found.epoch and position < stored.position)
        ):
            raise SnapshotAhead(position, found.position)
        growth = len(state) - (0 if stored is None else len(stored.state))
        if growth > 0 and self._snapshot_bytes + growth > history_budget.max_bytes // 4:
            raise BrokerUnavailable(
                "stored snapshots would exceed a quarter of max_history_bytes "
                f"({history_budget.max_bytes}); raise it, or use a SQLite or Redis broker"
            )
        self._snapshot_bytes += growth
        history_budget.update(self)
        if policy is not None:
            found.snapshot_ttl = policy.snapshot_ttl
        found.snapshot = Snapshot(state=state, position=position, epoch=found.epoch)
        return found.snapshot

    def __contains__(self, channel: str) -> bool:
        return channel in self._channels

    def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        found = self._channels.get(channel)
        return None if found is None else found.snapshot

    def sweep(self, now: float, *, keep: Container[str] = (), limit: int = _SWEEP_CHANNELS) -> bool:
        """Remove expired keys, events and unused channels, examining up to ``limit`` of each.

        Channels in ``keep`` always retain their epoch and head.

        Returns:
            Whether the pass is complete. The next call then starts a new one.
        """
        forgotten = self._forget_keys(now, limit)
        if not self._to_sweep:
            self._to_sweep = list(self._channels)
        for _ in range(min(limit, len(self._to_sweep))):
            name = self._to_sweep.pop()
            channel = self._channels[name]
            channel.expire(now)
            if (
                now >= channel.kept_until
                and not channel.entries
                and not channel.keys
                and name not in keep
            ):
                self._drop_snapshot(self._channels.pop(name))
        history_budget.update(self)
        return not self._to_sweep and forgotten

    def _drop_snapshot(self, channel: _Channel) -> None:
        if channel.snapshot is not None:
            self._snapshot_bytes -= len(channel.snapshot.state)
            channel.snapshot = None

    def _create(self, name: str, now: float) -> _Channel:
        channel = self._channels[name] = _Channel(make_epoch(self._random_bytes), now)
        return channel

    def _used(self, name: str, now: float) -> _Channel:
        channel = self._channels.get(name)
        if channel is None:
            return self._create(name, now)
        channel.used = max(channel.used, now)
        return channel

    def _remember(
        self, channel: _Channel, key: str, now: float, seconds: float, result: PublishResult
    ) -> None:
        expires = now + seconds
        again = PublishResult(
            channel=result.channel,
            position=result.position,
            epoch=result.epoch,
            prev=result.prev,
            duplicate=True,
            suppressed=result.suppressed,
        )
        if channel.keys is _NO_KEYS:
            channel.keys = {}
        channel.keys[key] = (expires, again)
        if seconds not in self._key_queues:
            self._key_queues[seconds] = deque()
        self._key_queues[seconds].append((expires, result.channel, key))
        self._key_bytes += len(key) + _KEY_OVERHEAD
        self._forget_keys(now, 2)
        while self._key_bytes > history_budget.max_bytes // 2:
            self._evict_key(now)
        history_budget.update(self)

    def _evict_key(self, now: float) -> None:
        """Drop the oldest key of any TTL, which is the least likely to be retried."""
        created, ttl = min((queue[0][0] - ttl, ttl) for ttl, queue in self._key_queues.items())
        self._drop_key(ttl)
        if self._next_warning <= now < created + ttl:
            self._next_warning = now + _WARNING_SECONDS
            _log.warning(
                "idempotency keys fill half of max_history_bytes and are dropped after %.0f s "
                "instead of %.0f s, so a later retry is published again. Raise the limit, lower "
                "idempotency_ttl, or use a SQLite or Redis broker.",
                now - created,
                ttl,
            )

    def _forget_keys(self, now: float, limit: int) -> bool:
        """Drop up to ``limit`` expired keys, and return whether none is left."""
        for ttl, queue in list(self._key_queues.items()):
            while queue and queue[0][0] <= now:
                if not limit:
                    return False
                limit -= 1
                self._drop_key(ttl)
        return True

    def _drop_key(self, ttl: float) -> None:
        queue = self._key_queues[ttl]
        expires, name, key = queue.popleft()
        if not queue:
            del self._key_queues[ttl]
        self._key_bytes -= len(key) + _KEY_OVERHEAD
        channel = self._channels.get(name)
        known = None if channel is None else channel.keys.get(key)
        # A key that was reused after it expired has a newer queue entry.
        if channel is not None and known is not None and known[0] == expires:
            del channel.keys[key]
            if not channel.keys:
                channel.keys = _NO_KEYS  # an emptied dict keeps its table


class MemoryBroker:
    """An in-memory broker for one node, bound to the event loop that started it.

    No method suspends, so each is atomic, even under cancellation. `publish` notifies the sink
    before it returns.
    """

    capabilities: Final = BrokerCapabilities(
        durable=False, shared=False, finds_channels=True, measures_quiet=True
    )
    """What this broker can do."""
    combines_publishes: Final = True
    """The server may pass the events of several requests to one call of `publish`."""

    def __init__(
        self,
        *,
        clock: Callable[[], float] = time.time,
        random_bytes: Callable[[int], bytes] = os.urandom,
    ) -> None:
        self._clock = clock
        self._random_bytes = random_bytes
        self._reset_store()
        self._subscribed: set[str] = set()
        self._sink: BrokerSink | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False
        self._birth = math.inf  # set by a start, a fork and `remove_history`

    async def start(self, sink: BrokerSink) -> None:
        """Start notifying ``sink``. Raises `RuntimeError` if the broker is already running."""
        if self._sink is not None:
            raise RuntimeError("this broker is already running; stop it before starting it again")
        self._sink = sink
        self._birth = self._clock()
        self._timer = asyncio.get_running_loop().call_later(_SWEEP_SECONDS, self._sweep)

    async def stop(self) -> None:
        """Discard all history. Idempotent."""
        self._stopped = True
        self._sink = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._subscribed.clear()
        self._reset_store()

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append events and deliver them; see `Broker.publish`."""
        sink = self._sink
        if sink is None:
            return [build_error(request, self._problem) for request in batch]
        self._running()
        now = self._clock()
        append = self._store.append
        subscribed = self._subscribed
        results: list[PublishResult | PublishError] = []
        for request in batch:
            result, publication = append(request, now)
            results.append(result)
            if publication is not None and request.channel in subscribed:
                sink.on_publication(request.channel, publication)
        return results

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """See `Broker.subscribe`."""
        heads = await self.heads(channels)
        self._subscribed.update(heads)
        return heads

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """See `Broker.unsubscribe`."""
        self._running()
        # Restart their retention period.
        for channel in self._subscribed.intersection(channels):
            self._store.head(channel, self._clock())
            self._subscribed.discard(channel)

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head; see `Broker.history`."""
        self._running()
        return self._store.history(
            channel, self._clock(), after=after, limit=limit, newest_first=newest_first
        )

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the heads of channels; see `Broker.heads`."""
        self._running()
        now = self._clock()
        return {channel: self._store.head(channel, now) for channel in channels}

    async def measure_quiet(self, heads: Mapping[str, Head]) -> float:
        """Return the seconds since the start and the newest of the heads; see `Broker`."""
        self._running()
        return self._clock() - max(self._birth, find_newest_number(heads) / 1000)

    async def has_channel(self, channel: str) -> bool:
        """Return whether a channel exists, without creating it."""
        self._running()
        return channel in self._store

    async def remove_history(self, channel: str) -> Head:
        """Drop a channel's events and snapshot; see `Broker.remove_history`."""
        sink = self._running()
        self._birth = self._clock()
        head = self._store.remove_history(channel, self._birth)
        if channel in self._subscribed:
            sink.on_reset(channel, head)
        return head

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        policy = lookup_policy(self._running(), channel)
        return self._store.put_snapshot(channel, state, position, self._clock(), policy)

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        self._running()
        return self._store.get_snapshot(channel)

    @property
    def _problem(self) -> str:
        return "the broker has stopped" if self._stopped else "the broker has not started"

    def _running(self) -> BrokerSink:
        if self._sink is None:
            raise BrokerUnavailable(self._problem)
        if self._pid != os.getpid():
            # A forked process needs new epochs, because its history diverges from its parent's.
            self._reset_store()
            self._birth = self._clock()
        return self._sink

    def _reset_store(self) -> None:
        self._store = MemoryStore(random_bytes=self._random_bytes)
        self._pid = os.getpid()

    def _sweep(self) -> None:
        done = self._store.sweep(self._clock(), keep=self._subscribed)
        pause = _SWEEP_SECONDS if done else 0.05
        self._timer = asyncio.get_running_loop().call_later(pause, self._sweep)


def list_channels(broker: object) -> list[str]:
    """Return every channel that a memory broker has an epoch for; none for other brokers."""
    return list(broker._store._channels) if isinstance(broker, MemoryBroker) else []  # noqa: SLF001
