"""Appends to a target's partitions, and tracks their checkpoints.

A checkpoint's value is ``NUMBER:DIGEST:FINGERPRINTS``. It says that the partition has all journal
batches before that number, and the listed entries. ``NUMBER`` alone includes all of that batch.

A fourth field lists stored entries of an earlier batch that never reached the journal. Their rows
are still in the queue, and may be behind a backlog that they had overtaken.
"""

from __future__ import annotations

import asyncio
import base64
import zlib
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate.checkpoints import Append, Checkpoint, partition_of
from tidegate.errors import TransportUnavailable
from tidegate.events.outbox.relay.journal import Batch

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from collections.abc import Set as AbstractSet

    from tidegate.events.outbox.relay.journal import Sent
    from tidegate.events.transports.relay_target import Entry, RelayTarget


MAX_FINGERPRINTS: Final = 1500
"""Fits `MAX_CHECKPOINT`. Beyond it, only idempotency keys drop the repeats after a crash."""


class CheckpointValue(NamedTuple):
    """A decoded checkpoint value. Without a digest, the batch is complete."""

    batch: int
    digest: int | None = None
    fingerprints: bytes = b""
    carried: bytes = b""

    @classmethod
    def of(
        cls, batch: int, entries: Iterable[Sent], unrecorded: AbstractSet[bytes] = frozenset()
    ) -> CheckpointValue:
        """Return the position after some entries of a batch."""
        own = [entry.fingerprint() for entry in entries]
        carried = sorted(unrecorded - set(own))[: max(0, MAX_FINGERPRINTS - len(own))]
        listed = b"".join(own[:MAX_FINGERPRINTS])
        return cls(batch, zlib.crc32(b"".join(own)), listed, b"".join(carried))

    @classmethod
    def parse(cls, value: str) -> CheckpointValue:
        """The inverse of `encode`."""
        batch, *rest = value.split(":")
        if not rest:
            return cls(int(batch))
        return cls(int(batch), int(rest[0]), *map(base64.b64decode, rest[1:3]))

    def encode(self) -> str:
        """Return the checkpoint value."""
        if self.digest is None:
            return str(self.batch)
        lists = (self.fingerprints, self.carried) if self.carried else (self.fingerprints,)
        return f"{self.batch}:{self.digest}:{b':'.join(map(base64.b64encode, lists)).decode()}"

    def includes(self, batch: int, digest: int | None) -> bool:
        """Return whether the partition has a recorded batch whole."""
        if self.batch != batch:
            return self.batch > batch
        # A batch is stored in parts, and a crash reuses its number. So the entries must match too.
        return self.digest in (None, digest)

    def listed(self) -> set[bytes]:
        """Return the fingerprints."""
        return _split(self.fingerprints + self.carried)

    def unrecorded(self, last_batch: int) -> set[bytes]:
        """Return the fingerprints that a journal lacks if it ends with ``last_batch``."""
        return self.listed() if self.batch > last_batch else _split(self.carried)


def _split(fingerprints: bytes) -> set[bytes]:
    return {fingerprints[i : i + 8] for i in range(0, len(fingerprints), 8)}


class _PlannedAppend(NamedTuple):
    """One partition's part of a call, and the state to adopt if all its entries succeed."""

    partition: int
    offsets: list[int]  # of the entries that are sent, because the partition lacks them
    accepted: list[Sent]  # all its entries in the batch so far
    position: CheckpointValue | None  # `None` in a repair
    checkpoint: Checkpoint


class Partitions:
    """A relay's view of a target.

    Attributes:
        checkpoints: ``None`` for a partition that must be read again before it is appended to.
            Empty if the target keeps none.
        stored: fingerprints of entries that the target is known to have. They are not sent again.
        unrecorded: those of them whose rows are still in the queue.
        batch: what was accepted and is not in the journal yet.
        digests: of each partition's entries in that batch.
        failed: set when an append fails.
    """

    def __init__(self, target: RelayTarget, source: str, timeout: float) -> None:
        self.checkpoints: list[Checkpoint | None] = []
        self.stored: dict[int, set[bytes]] = {}
        self.unrecorded: dict[int, set[bytes]] = {}
        self.batch = Batch()
        self.digests: dict[int, int] = {}
        self.failed = False
        self._target = target
        self._source = source
        self._timeout = timeout

    async def read(self) -> list[Checkpoint | None]:
        """Return the target's checkpoints."""
        async with asyncio.timeout(self._timeout):
            return await self._target.read_checkpoints(self._source)

    async def advance(self, batches: dict[int, int]) -> None:
        """Declare that partitions have everything up to a batch."""
        appends: list[Append[Entry]] = [
            Append((), index, expected, CheckpointValue(batch).encode())
            for index, batch in batches.items()
            if (expected := self.checkpoints[index]) is not None
        ]
        async with asyncio.timeout(self._timeout):
            await self._target.append(self._source, appends)
        found = dict(enumerate(await self.read()))
        for append in appends:
            current = found.get(append.partition)
            if append.expected and current == Checkpoint(append.expected.store, append.value):
                self.checkpoints[append.partition] = current
            else:
                self.checkpoints[append.partition] = None

    async def append(
        self, entries: Sequence[Entry], records: Sequence[Sent], number: int | None
    ) -> list[BaseException | None]:
        """Append entries as part of batch ``number``, or of a repair; return their results."""
        if not self.checkpoints:
            return (await self._target.append(self._source, [Append(entries)]))[0]
        count = len(self.checkpoints)
        groups: dict[int, list[int]] = {}  # offsets in `entries`, by partition
        if count == 1:
            groups[0] = list(range(len(entries)))
        else:
            for offset, entry in enumerate(entries):
                groups.setdefault(partition_of(entry.channel, count), []).append(offset)
        unconfirmed = TransportUnavailable("its partition is unavailable or has to be repaired")
        results: list[BaseException | None] = [unconfirmed] * len(entries)
        before = list(self.checkpoints)
        if rest := await self._append(groups, entries, records, number, results):
            # A failed entry kept the checkpoint from advancing. Repeat the others to cover them.
            found = dict(enumerate(await self.read()))
            for index in rest:
                old = before[index]
                new = found.get(index)
                # Only if the partition has lost nothing meanwhile. Otherwise it stays unknown, and
                # `verify` compares it first.
                if old and new and (old.store, old.completed) == (new.store, new.completed):
                    self.checkpoints[index] = new
            await self._append(rest, entries, records, number, results)
        return results

    async def _append(
        self,
        groups: dict[int, list[int]],
        entries: Sequence[Entry],
        records: Sequence[Sent],
        number: int | None,
        results: list[BaseException | None],
    ) -> dict[int, list[int]]:
        """Fill in ``results``; return the entries that were stored without their checkpoint."""
        appends: list[Append[Entry]] = []
        plans: list[_PlannedAppend] = []
        for index, offsets in groups.items():
            if (expected := self.checkpoints[index]) is None:
                continue  # its entries keep the error that ``results`` has for them
            self.checkpoints[index] = None  # unknown until the append has succeeded
            plan = self._plan_append(index, expected, offsets, records, number)
            sending = [entries[offset] for offset in plan.offsets]
            appends.append(Append(sending, index, expected, plan.checkpoint.value))
            plans.append(plan)

        failed_before = self.failed
        self.failed = True  # it stays set if the call raises or is cancelled
        answers = await self._target.append(self._source, appends) if appends else []
        self.failed = failed_before

        uncovered: dict[int, list[int]] = {}
        for plan, answer in zip(plans, answers, strict=True):
            offsets = groups[plan.partition]
            outcomes = zip(plan.offsets, answer, strict=True)
            errors = {offset: error for offset, error in outcomes if error is not None}
            if not errors:
                for offset in offsets:
                    results[offset] = None
                self._confirm(plan)
                continue
            self.failed = True
            for offset, error in errors.items():
                results[offset] = error
            # The others count as accepted only once a checkpoint lists them.
            if others := [offset for offset in offsets if offset not in errors]:
                uncovered[plan.partition] = others
        return uncovered

    def _plan_append(
        self,
        index: int,
        expected: Checkpoint,
        offsets: list[int],
        records: Sequence[Sent],
        number: int | None,
    ) -> _PlannedAppend:
        """Choose the entries to send to a partition, and the checkpoint to store with them."""
        missing = offsets
        if stored := self.stored.get(index):
            missing = [offset for offset in offsets if records[offset].fingerprint() not in stored]
        accepted = [*self.batch.entries.get(index, ()), *[records[offset] for offset in offsets]]
        if number is None:  # a repair keeps the batch number until `advance`
            return _PlannedAppend(index, missing, accepted, None, expected.intermediate())
        position = CheckpointValue.of(number, accepted, self.unrecorded.get(index, set()))
        checkpoint = Checkpoint(expected.store, position.encode())
        return _PlannedAppend(index, missing, accepted, position, checkpoint)

    def _confirm(self, plan: _PlannedAppend) -> None:
        """Adopt the state after a successful append."""
        index = plan.partition
        self.checkpoints[index] = plan.checkpoint
        if plan.position is not None:
            self.batch.entries[index] = plan.accepted
            self.digests[index] = plan.position.digest or 0
            self.unrecorded[index] = _split(plan.position.carried)
