"""One consumer's view of one stream.

The group's pending list decides the order: an entry goes to the handler only when no other
consumer has an earlier pending entry with the same key. This one rule covers competing consumers,
crashes, lost replies and partitions that change hands.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.errors import TransportUnavailable, UnknownPayload
from tidegate.events.codec import decode, encode
from tidegate.events.consume.consumer import Message
from tidegate.events.dlq import describe_error
from tidegate.events.transports.redis_stream.dead_letters import LetterMetadata
from tidegate.events.transports.redis_stream.store import MAX_SEQUENCE, RedisDenied

if TYPE_CHECKING:
    from tidegate.config.events import RedisStreamTransportConfig
    from tidegate.events.consume.consumer import Consumer
    from tidegate.events.model.envelope import Envelope
    from tidegate.events.transports.base import Frame
    from tidegate.events.transports.redis_stream.store import RedisStreamStore


_LOG: Final = logging.getLogger("tidegate.events")
_MAX_HEARTBEAT: Final = 1.0  # other processes rely on it; see MIN_SILENCE in ``common.lua``
_ERROR_PAUSE: Final = 0.25
_ACK_DELAY: Final = 0.02
"""While handlers have more to do, acknowledgements are collected for this long."""
_MIN_RECHECK: Final = 0.002
_MAX_RECHECK: Final = 0.25
_READ_PAST_AFTER: Final = 0.1


def get_heartbeat_interval(config: RedisStreamTransportConfig) -> float:
    """Return the seconds between a consumer's heartbeats."""
    return min(_MAX_HEARTBEAT, config.claim_idle / 4, config.block_timeout)


class Heartbeat(NamedTuple):
    """What ``heartbeat.lua`` has found in one stream."""

    owned: int  # the number of entries that are pending for this consumer
    reclaimed: list[bytes]  # those that it has just taken from dead consumers
    live: list[bytes]  # the names of the live consumers, if there are partitions
    oldest_pending: bytes | None
    last_delivered: bytes
    has_moved: int | None  # the reader's tail is no longer the end of the stream and of the group


class GroupReader:
    """Feeds a `Consumer` from a stream, and is the `MessageSource` of those messages.

    Attributes:
        assigned: whether this consumer reads new entries from the partition.
        tail: the last id if everything has been read; ``None`` if there may be more.
    """

    def __init__(
        self, store: RedisStreamStore, stream: str, group: str, name: str, consumer: Consumer
    ) -> None:
        self.stream = stream
        self.assigned = True
        self.tail: bytes | None = None
        self._store = store
        self._type, self._partition = store.parse_key(stream)
        self._group = group
        self._name = name.encode()
        self._consumer = consumer
        self._joined = False
        self._floor = b"0-0"  # the whole group has acknowledged everything up to here
        self._anchor = b"0-0"  # the entry that _floor was derived from
        self._origin = b"0-0"  # where the group starts again if that entry is lost
        self._generation = store.generation
        self._active: dict[bytes, Envelope | None] = {}  # submitted and not yet acknowledged
        self._acks: list[bytes] = []
        self._dead: list[bytes] = []
        self._waiting: list[bytes] = []  # pending for this consumer and not yet submitted
        self._keys: dict[bytes, bytes] = {}
        self._reclaimed: set[bytes] = set()
        self._in_sync = False  # whether _active covers everything pending for this consumer
        self._waiting_since = self._recheck_at = self._ack_at = 0.0
        self._paused_until = 0.0
        self._must_poll = True  # Redis may have pending entries that this reader does not know

    async def join(self, start_id: str | None = None) -> None:
        """Create the group if it is missing: at ``start_id``, or where it last was."""
        keys = [self.stream, self._store.registry, self._store.stopped]
        start = (start_id,) if start_id else (self._origin, self._floor, self._anchor)
        self._move_floor(*await self._store.run("join", keys, self._group, *start))
        # A group that did not start at the beginning must not get the older entries when it is
        # created again.
        if start_id not in (None, "0"):
            self._origin = self._floor
        self._joined = True

    @property
    def is_full(self) -> bool:
        """Whether the entries that wait for other consumers leave no room to read more."""
        return len(self._waiting) >= self._consumer.free_messages

    @property
    def only_waits(self) -> bool:
        """Whether `step` would only check again on entries that are blocked."""
        return bool(self._waiting) and not self._acks and not self._is_urgent()

    def due_at(self) -> float:
        """Return the monotonic time at which `step` has work to do."""
        if self._is_urgent():
            return self._paused_until
        if not self._waiting and not self._acks:
            return math.inf
        due = self._recheck_at if self._waiting else math.inf
        if self._acks:
            due = min(due, self._ack_at if self._consumer.dispatcher.runnable else 0.0)
        return max(due, self._paused_until)

    async def step(self) -> None:
        """Acknowledge, and read."""
        try:
            if not self._joined:
                await self.join()
            await self._poll()
        except Exception as error:  # noqa: BLE001 - a subscription outlives every failure
            self._fail(error)

    def note_heartbeat(self, found: Heartbeat) -> None:
        """Take this consumer's share of the partitions, and poll if anything is unexpected."""
        if found.live:
            self.assigned = sorted(found.live)[self._partition % len(found.live)] == self._name
        self._reclaimed.update(found.reclaimed)
        self._move_floor(found.oldest_pending, found.last_delivered)
        if found.has_moved:
            self.tail = None
        is_expected = found.owned == len(self._active) + len(self._waiting) and not found.reclaimed
        if not is_expected or self._generation != self._store.generation:
            self._in_sync = False
            self._must_poll = True

    def note_failed_heartbeat(self, reason: str) -> None:
        """Report why Redis rejected the heartbeat for this stream, and join again."""
        if self._joined:  # otherwise the next `step` creates the group, or reports why it cannot
            self._fail(TransportUnavailable(f"Cannot use Redis at {self._store.url}: {reason}"))

    async def leave(self) -> None:
        """Acknowledge what was handled, and release the rest to the group."""
        try:
            keys = [self.stream, self._store.stopped]
            await self._store.run("leave", keys, self._group, self._name, b" ".join(self._acks))
        except TransportUnavailable as error:
            _LOG.warning("Entries of %s stay pending until claim_idle. %s", self.stream, error)

    def ack(self, message_id: bytes) -> None:
        """Acknowledge an entry with the next poll."""
        self._acks.append(message_id)

    async def record_attempt(self, message_id: bytes, attempt: int) -> None:
        """Store the attempt in the pending list, where it survives this process."""
        await self._run("attempt", self._name, b" ".join(self._acks), message_id, attempt)

    async def record_retry(self, message_id: bytes, attempts: int, delay: float) -> None:
        """Store a failed attempt, and when the next one is due by the Redis clock."""
        await self._run("attempt", self._name, b"", message_id, attempts, round(delay * 1000))

    async def dead_letter(
        self, message_id: bytes, error: str, attempts: int, notification: Frame | None
    ) -> None:
        """Move an entry to the dead letters in one atomic step."""
        store = self._store
        envelope = self._active.get(message_id)
        event_id, key = (None, None) if envelope is None else (envelope.id, envelope.key)
        metadata = LetterMetadata(self.stream, self._group, error, attempts, event_id, key)
        keys = [self.stream, store.dead_letters, store.registry]
        args: list[str | bytes | int] = [self._group, message_id, msgspec.json.encode(metadata)]
        if notification is None:
            await store.run("dead_letter", keys, *args)
        else:
            more_keys = store.stream_for(notification.envelope), store.stopped
            frame = encode(notification.envelope, notification.body)
            more_args = key or "", frame, store.config.max_len_approx
            try:
                await store.run("dead_letter", [*keys, *more_keys], *args, *more_args)
            except RedisDenied as refusal:  # waiting would not help, and would block the key
                await store.run("dead_letter", keys, *args)
                _LOG.error(
                    "Stored a dead letter without its notification. %s. Let the user write to %s.",
                    refusal,
                    more_keys[0],
                )
        self._dead.append(message_id)

    async def _run(self, script: str, *args: bytes | int) -> Any:
        return await self._store.run(script, [self.stream, self._store.retries], self._group, *args)

    def _fail(self, error: Exception) -> None:
        self._consumer.warn(error)
        # Redis may have lost the group, or handed out entries in a reply that was lost.
        self._joined = self._in_sync = False
        self._must_poll = True
        self.tail = None
        self._paused_until = monotonic() + _ERROR_PAUSE

    def _is_urgent(self) -> bool:
        return bool(self._must_poll or self._dead or (self.tail is None and self._demand()))

    def _demand(self) -> int:
        if not self.assigned or self._consumer.dispatcher.closed:
            return 0
        # Reading past a short wait would interleave the consumers of a busy key entry by entry.
        if self._waiting and monotonic() - self._waiting_since < _READ_PAST_AFTER:
            return 0
        room = self._consumer.free_messages - len(self._waiting)
        return max(0, min(self._consumer.demand(), room))

    async def _poll(self) -> None:
        # Entries leave _active only here, so a pending list in flight cannot resubmit them.
        acks = self._acks.copy()
        for entry_id in (*acks, *self._dead):
            self._active.pop(entry_id, None)
        self._dead.clear()
        # The script returns messages only if the group has exactly this many pending entries, all
        # of this consumer. Otherwise it returns the pending list. No count equals -1.
        active = len(self._active) if self._in_sync else -1
        count = self._demand()
        messages, pending, oldest, tail = await self._run(
            "poll", self._name, b" ".join(acks), active, count, self._consumer.free_bytes
        )
        del self._acks[: len(acks)]
        self._must_poll = False
        self._ack_at = monotonic() + _ACK_DELAY
        if count:
            self.tail = tail
        self._move_floor(oldest, tail)
        if self._generation != self._store.generation:
            # After a failover, the same number of pending entries may not be the same entries.
            self._generation = self._store.generation
            self._in_sync = False
            self._must_poll = True
        elif pending is None:  # No other consumer has a pending entry, so nothing blocks these.
            await self._submit(messages, {})
        else:
            await self._submit_unblocked([row for row in pending if row[0] not in self._active])

    async def _submit_unblocked(self, pending: list[tuple[bytes, bytes, int, int]]) -> None:
        # A row has the id, the owner, the idle time and the delivery count. That count is 1 after
        # the read, and `record_attempt` sets it to one more than the attempts made.
        attempts = {row[0]: max(0, row[3] - 1) for row in pending if row[1] == self._name}
        self._reclaimed &= attempts.keys()
        ready = list(attempts)
        may_be_blocked = 0 < len(ready) < len(pending)  # other consumers have entries in the list
        if may_be_blocked:
            await self._load_keys([row[0] for row in pending])
            ready = []
            blocked = set()
            for entry_id, owner, _, _ in pending:
                key = self._keys[entry_id]
                if owner != self._name:
                    blocked.add(key)
                elif not key or key not in blocked:  # Entries without a key have no order.
                    ready.append(entry_id)
        if ready := ready[: self._consumer.free_messages]:
            messages = await self._run("fetch", b" ".join(ready), self._consumer.free_bytes)
            await self._submit(messages, attempts)
        waiting = [entry_id for entry_id in attempts if entry_id not in self._active]
        now = monotonic()
        # The wait is that of the oldest waiting entry, so it restarts when that entry changes.
        if waiting[:1] != self._waiting[:1]:
            self._waiting_since = now
        self._recheck_at = now + min(_MAX_RECHECK, _MIN_RECHECK + (now - self._waiting_since) / 2)
        self._waiting = waiting
        self._in_sync = not waiting

    async def _load_keys(self, ids: list[bytes]) -> None:
        self._keys = {entry_id: self._keys[entry_id] for entry_id in ids if entry_id in self._keys}
        if unknown := [entry_id for entry_id in ids if entry_id not in self._keys]:
            keys = await self._store.run("keys", [self.stream], b" ".join(unknown))
            self._keys.update(zip(unknown, keys, strict=True))

    async def _submit(self, messages: list[list[Any]], attempts: dict[bytes, int]) -> None:
        for entry_id, frame, *due_ms in messages:
            if frame is None:  # deleted, or requeued for another group
                self._active[entry_id] = None
                self.ack(entry_id)
                continue
            try:
                envelope = self._active[entry_id] = self._decode(frame)
            except UnknownPayload as error:
                await self._quarantine(entry_id, describe_error(error))
                continue
            made = attempts.get(entry_id, 0)
            reclaimed = entry_id in self._reclaimed
            retry_in = due_ms[0] / 1000 if due_ms else None
            message = Message(
                self, entry_id, len(frame), made, reclaimed=reclaimed, retry_in=retry_in
            )
            self._consumer.submit(envelope, message)

    def _decode(self, frame: bytes) -> Envelope:
        envelope = decode(frame)
        if envelope.type != self._type:
            raise UnknownPayload(self._type, f"the entry has the type {envelope.type!a:.130}")
        return envelope

    async def _quarantine(self, entry_id: bytes, error: str) -> None:
        await self.dead_letter(entry_id, error, 0, None)
        self._consumer.outcomes["quarantined"] += 1
        _LOG.error("Quarantined entry %s of %s: %s", entry_id.decode(), self.stream, error)

    def _move_floor(self, oldest_pending: bytes | None, last_delivered: bytes | None) -> None:
        self._anchor = oldest_pending or last_delivered or self._anchor
        # A group that is created again reads what follows the floor. That must include the oldest
        # pending entry, so the floor is the id just before it.
        if oldest_pending is not None:
            time, sequence = map(int, oldest_pending.split(b"-"))
            before = (time, sequence - 1) if sequence else (time - 1, MAX_SEQUENCE)
            self._floor = b"%d-%d" % before
        elif last_delivered is not None:
            self._floor = last_delivered
