"""Storage format 1. All channels share the stream ``<prefix>_channels``.

Its subjects, below ``<prefix>.channels``, hold MessagePack:

- ``log.<channel>``: records. Each has a batch of events and the channel's state after them, so
  one compare-and-set write changes both. The server republishes it to ``<prefix>.live.<channel>``.
- ``key.<channel>.<hash>``: the result of the first publish with an idempotency key.
- ``snapshot.<channel>``: the stored snapshot.
- ``sweep``: an empty lease on the hourly cleanup.
- ``checkpoint.>``: see `tidegate.backends.nats.checkpoints`.

A position's number combines the previous record's stream sequence with the event's index in its
batch. A read can therefore start at any position without an index.
"""

from __future__ import annotations

import os
import secrets
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tidegate.gateway.brokers.base import Head, HistoryPolicy, Publication, PublishResult
from tidegate.gateway.brokers.memory import keep_seconds
from tidegate.gateway.wire.position import NONE, make_position, number_of

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import PublishRequest


_INDEX_BITS: Final = 10


class State(msgspec.Struct, array_like=True, gc=False):
    """A channel after one record. Times are Unix seconds on the writer's clock.

    Attributes:
        previous: the stream sequence of the channel's previous record.
        first: the position of the epoch's first event.
        count: the events published in this epoch.
        kept: how many of the newest are in the history. Older ones may await deletion.
        expires: when the history is dropped; 0 if no events are stored.
        keep: the seconds that the channel outlives its last use.
        snapshot: the stored snapshot's position.
        snapshot_expires: when its message expires: infinity without a TTL, and 0 if unknown.
        reset: this record removed the history.
    """

    epoch: str = msgspec.field(default_factory=lambda: secrets.token_hex(8))
    previous: int = 0
    first: str = NONE
    position: str = NONE
    prev: str = NONE
    version: int | None = None
    count: int = 0
    kept: int = 0
    written: float = 0.0
    expires: float = 0.0
    keep: float = keep_seconds(HistoryPolicy())
    snapshot: str | None = None
    snapshot_expires: float = 0.0
    reset: bool = False

    @property
    def head(self) -> Head:
        """The epoch and the last position."""
        return Head(self.epoch, self.position)

    def count_kept(self, now: float) -> int:
        """Return the length of the history."""
        return self.kept if now < self.expires else 0

    def has_expired(self, now: float) -> bool:
        """Return whether events are stored but none is in the history."""
        return bool(self.expires) and not self.count_kept(now)

    def follow(self, seq: int, now: float) -> State:
        """Start the record that follows this one, which is stored at ``seq``."""
        kept = self.count_kept(now)
        expires = self.expires if kept else 0.0
        return msgspec.structs.replace(
            self, previous=seq, written=now, kept=kept, expires=expires, reset=False
        )

    def append(self, request: PublishRequest, index: int) -> PublishResult:
        """Advance by the record's event number ``index``, unless its version is too old."""
        version = request.version
        policy = request.policy
        suppressed = version is not None and self.version is not None and version <= self.version
        if not suppressed:
            number = (self.previous + 1) << _INDEX_BITS | index
            self.prev = self.position
            self.position = make_position(number, os.urandom(4))
            self.first = self.first or self.position
            self.version = self.version if version is None else version
            self.count += 1
            self.kept = min(self.kept + 1, policy.size)
            self.expires = self.written + policy.ttl
            self.retain(policy)
        return PublishResult(
            channel=request.channel,
            position=self.position,
            epoch=self.epoch,
            prev=self.prev,
            suppressed=suppressed,
        )

    def retain(self, policy: HistoryPolicy) -> None:
        """Extend `keep`. It never shrinks, or the last record could expire before older ones."""
        stateful = self.version is not None or self.snapshot is not None
        self.keep = max(self.keep, keep_seconds(policy), policy.snapshot_ttl if stateful else 0)


class Record(NamedTuple):
    """A stored record, whose events are decoded on demand."""

    seq: int
    state: State
    events: msgspec.Raw

    def decode_events(self) -> list[Publication]:
        """Return the events, oldest first."""
        return [
            Publication(
                position=position,
                prev=prev,
                epoch=self.state.epoch,
                type=type_,
                tags=tags,
                version=version,
                payload=payload,
            )
            for position, prev, (type_, tags, version, payload) in _EVENTS.decode(self.events)
        ]


_RECORD: Final = msgspec.msgpack.Decoder(tuple[State, msgspec.Raw])
_EVENTS: Final = msgspec.msgpack.Decoder(
    list[tuple[str, str, tuple[str, dict[str, str] | None, int | None, bytes]]]
)


def decode_record(seq: int, data: bytes) -> Record:
    """Decode a message of a channel's log."""
    return Record(seq, *_RECORD.decode(data))


def encode_event(request: PublishRequest) -> msgspec.Raw:
    """Encode the part of an event that does not depend on its position."""
    tags = None if request.tags is None else dict(request.tags)
    fields = request.type, tags, request.version, request.payload
    return msgspec.Raw(msgspec.msgpack.encode(fields))


def first_sequence(position: str) -> int:
    """Return a sequence from which the channel's next record is the one holding ``position``."""
    return max(1, number_of(position) >> _INDEX_BITS)
