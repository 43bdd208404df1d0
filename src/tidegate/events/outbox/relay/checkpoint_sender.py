"""Sends batches with checkpoints, and resends those that a failover or restore has lost.

Batches are numbered, and each leaves two records:

- The target stores a checkpoint with the events, in each partition that gets some. It has the
  batch's number and a fingerprint of each entry (``partitions.py``).
- The database stores the batch's entries in the journal, in the transaction that completes its rows
  (``journal.py``). `Progress` has each partition's last batch.

A target that loses events loses their checkpoint with them. Suppose that the journal ends with
batch 9, and Redis fails over to a replica that has batch 7:

1. The loss is noticed. Each append names the checkpoint that it expects, so batch 10 is refused,
   and cannot overtake the lost events. Without new rows, `Lane.check_target` finds it, by calling
   `is_intact` every second.
2. `verify` loads `Progress`, and `_compare` finds that the partition is behind.
3. `_resend` reads batches 8 and 9 from the journal, and skips the entries that the checkpoint
   lists.
4. `_resend_some` finds their rows in the history or the outbox, and sends them in the original
   order. A row that is gone becomes a gap, which makes the channel's clients resync.
5. After every few batches, the checkpoint advances. An interrupted repair continues from there, and
   idempotency keys drop its repeats. The lane sends batch 10 once `verify` returns.

`_compare` can also find that a partition:

- is one batch ahead. A relay stopped between sending and recording, so the rows are still pending.
  When they are sent again, the entries that the checkpoint lists are skipped.
- is further ahead, or lists rows that do not exist. The database was restored, which is reported.
- has a new store id and no checkpoint. It was emptied, which is reported. Nothing is resent.

If the gateway is switched to a broker without checkpoints and back, the journal has no batches for
the time between. `_note_absence` records the switch, and `_mark_absence` later stores a gap in each
channel that had events.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import zlib
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.errors import Permanent, TransportUnavailable
from tidegate.events.outbox.relay.journal import Batch, Progress, RecordedPartition, Sent
from tidegate.events.outbox.relay.partitions import CheckpointValue, Partitions
from tidegate.events.outbox.relay.sender import (
    UNAVAILABLE,
    Item,
    NotSent,
    Sender,
    decode_row,
)
from tidegate.events.outbox.relay.store import MAX_BATCH_BYTES
from tidegate.events.outbox.row import Row
from tidegate.events.transports.relay_target import Entry

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Iterable, Mapping, Sequence
    from datetime import datetime

    from tidegate.checkpoints import Checkpoint
    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.journal import Journal
    from tidegate.events.outbox.relay.sender import Effect, Results
    from tidegate.events.transports.base import BusContext, Frame
    from tidegate.events.transports.relay_target import RelayTarget


_LOG: Final = logging.getLogger("tidegate.events")
_VERIFY_INTERVAL: Final = 1.0
_TRUSTED_SECONDS: Final = 1.25
"""Slightly longer than the pause between safety polls."""

_REPAIR_ENTRIES: Final = 500


class CheckpointSender(Sender):
    """The sender for a `RelayTarget`.

    Args:
        claim: names the target.
        context: the bus.
        transport: the target.
        journal: ``None`` on a database that was not upgraded, which rules out checkpoints.
        history: whether completed rows are kept.
        counts: by metric name and target.
    """

    def __init__(
        self,
        claim: Claim,
        context: BusContext,
        transport: RelayTarget,
        journal: Journal | None,
        *,
        history: bool,
        counts: Counter[tuple[str, str]],
    ) -> None:
        super().__init__(claim.name, context)
        self.has_channels = transport.has_channels
        self._claim = claim
        self._transport = transport
        self._journal = journal
        self._history = history
        self._counts = counts
        self._timeout = context.config.events.publish_timeout
        self._progress = Progress("", "", 0, {})
        self._partitions = Partitions(transport, "outbox", self._timeout)
        self._repair_limit = _REPAIR_ENTRIES  # entries per resend; halved after a failure
        # Stored but unrecorded entries that differ from the row with their id. Either middleware
        # changed them, and sending the row again matches them, or a restore has reused the id.
        self._doubtful: set[bytes] = set()
        self.reset("")

    @property
    def partly_available(self) -> bool:
        """Whether the last read reached only some partitions, and no append has failed since."""
        checkpoints = self._partitions.checkpoints
        return not self._partitions.failed and any(checkpoints) and not all(checkpoints)

    def reset(self, lease_id: str) -> None:
        """Make the next `verify` start from the database."""
        self._lease_id = lease_id
        self._verified = False  # the last `verify` succeeded, so `_progress` matches the database
        self._verify_at = 0.0  # until then, only a failed append makes `verify` compare

    async def verify(self) -> None:
        """Compare the checkpoints with the journal after a failure and every second."""
        started, journal = monotonic(), self._journal
        if journal is None or (started < self._verify_at and not self._partitions.failed):
            return
        verified, self._verified, self._verify_at = self._verified, False, 0.0
        if not verified or await self._partitions.read() != self._partitions.checkpoints:
            await self._load(journal)
            if behind := await self._compare(journal):
                await self._resend(journal, behind)
            await self._check_partition_count(journal)
        if self.has_channels and (first := self._progress.partitions.get(0)):
            if not self._partitions.checkpoints:
                await self._note_absence(journal, first)
            elif first.absence:
                await self._mark_absence(journal, first)
        self._verified, self._partitions.failed = True, False
        now = monotonic()  # a silent partition makes each read slow
        self._verify_at = now + _VERIFY_INTERVAL + min(2 * (now - started), self._timeout)

    async def is_intact(self) -> bool:
        """Compare the checkpoints outside the lane, which spares its next `verify` that read."""
        partitions = self._partitions
        if self._journal is None or not self._verified:
            return True  # the lane is verifying, or is about to
        if not all(partitions.checkpoints):
            return False  # a silent partition makes each read slow, so leave them to `verify`
        found = await partitions.read()
        if found != partitions.checkpoints:
            self._verify_at = 0.0
            return False
        if found and self._verify_at:
            self._verify_at = monotonic() + _TRUSTED_SECONDS
        return True

    async def send(self, items: list[Item], frames: list[Frame]) -> Results:
        """Append events to the channels that do not have them yet."""
        if self._progress.partitions and not self._partitions.checkpoints:
            # A proxy's 404 may have hidden them, and no comparison would guard this batch.
            self._verify_at = 0.0
            await self.verify()
        return await self._through_middleware(items, frames, self._deliver)

    async def mark_gaps(self, items: list[Item]) -> Results:
        """Append gaps to the channels that have not accepted these events."""
        results: dict[Item, BaseException | None] = dict.fromkeys(items)
        gaps = {
            Sent(item.row.id, "", zlib.crc32(item.row.frame), 0, channel): item
            for item in (items if self.has_channels else ())
            for channel in item.refused or item.row.channels.split()
            if channel not in item.accepted
        }
        if gaps:
            await self.verify()
            answers = await self._append_gaps(list(gaps), self._progress.batch + 1)
            for item, error in zip(gaps.values(), answers, strict=True):
                results[item] = _decisive(results[item], error)
        return list(results.values())

    def take_effect(self) -> Effect | None:
        """Return the journal entry for what was accepted."""
        progress, batch = self._progress, self._partitions.batch
        if self._journal is None or not batch.entries:
            return None
        self._partitions.batch = Batch()
        progress.batch += 1
        for index in batch.entries:
            partition = progress.partitions[index]
            batch.previous[index] = partition.batch
            partition.batch, partition.digest = progress.batch, self._partitions.digests[index]
        return self._journal.write(progress, batch)

    def drained(self) -> None:
        """Stop listing the entries of rows that were purged, or lost in a restore."""
        if any(self._doubtful & left for left in self._partitions.unrecorded.values()):
            self._report_rewind()
        self._doubtful = set()
        self._partitions.unrecorded.clear()

    async def _deliver(
        self, items: list[Item], frames: Sequence[Frame], repair: Mapping[Item, Sent] | None = None
    ) -> Results:
        """Append an entry per frame and channel. A ``repair`` names one channel for each item."""
        entries, records, owners = [], [], []
        journaled = bool(self._partitions.checkpoints)
        for item_index, (item, frame) in enumerate(zip(items, frames, strict=True)):
            own = item.is_own(frame)
            for channel in (self.has_channels and frame.channels) or ("",):
                if (repair and repair[item].channel != channel) or (
                    own and channel in item.accepted
                ):
                    continue
                entries.append(Entry(frame, channel))
                owners.append((item_index, own))
                if journaled:
                    row, event_id = item.row, item.event_id if self._history else ""
                    size = len(row.frame) if own else 0  # or repair it with a gap
                    records.append(Sent(row.id, event_id, zlib.crc32(row.frame), size, channel))
        results: list[BaseException | None] = [None] * len(items)
        number = None if repair else self._progress.batch + 1
        answers = await self._partitions.append(entries, records, number) if entries else []
        for (item_index, own), entry, error in zip(owners, entries, answers, strict=True):
            if own:
                item = items[item_index]
                (item.accepted if error is None else item.refused).append(entry.channel)
            if error is not None:
                results[item_index] = _decisive(results[item_index], error)
        return results

    async def _append_gaps(self, gaps: list[Sent], number: int | None) -> Results:
        entries = [Entry(None, gap.channel, f"gap-{gap.fingerprint().hex()}") for gap in gaps]
        async with asyncio.timeout(self._timeout):
            return await self._partitions.append(entries, gaps, number)

    async def _load(self, journal: Journal) -> None:
        """Read `Progress` from the database, and forget what was known about the target."""
        progress, claim = await journal.load(self._lease_id), self._claim
        if self._progress.source and claim.is_foreign(progress.destination):
            # Another gateway had the events meanwhile, perhaps without this one noticing.
            self._transport.stand_by("Another gateway has relayed the outbox.")
            self._transport.stand_by(None)
        if progress.destination != claim.destination:
            progress.destination = claim.destination
            await journal.save(self._lease_id, progress)
        self._progress = progress
        self._partitions = Partitions(self._transport, progress.source, self._timeout)

    async def _check_partition_count(self, journal: Journal) -> None:
        """After a change of broker, send nothing until the first partition has been compared.

        A broker with one partition journals all channels there, so only that partition's checkpoint
        shows what the others have missed.
        """
        checkpoints, first = self._partitions.checkpoints, self._progress.partitions.get(0)
        if not checkpoints or first is None or first.count == len(checkpoints):
            return
        if checkpoints[0] is not None:
            first.count = len(checkpoints)
            await journal.save(self._lease_id, self._progress)
        elif first.count:
            raise TransportUnavailable("the broker has changed, and its first shard is unreachable")

    async def _note_absence(self, journal: Journal, first: RecordedPartition) -> None:
        """Record that events now go to another broker, which keeps no checkpoints."""
        if first.absence:
            return
        async with asyncio.timeout(self._timeout):
            identity = await self._transport.identify()
        if identity not in ("", first.store):
            first.absence = 1 + secrets.randbits(31)
            await journal.save(self._lease_id, self._progress)

    async def _mark_absence(self, journal: Journal, first: RecordedPartition) -> None:
        """Append a gap to each channel whose events may have gone to that other broker."""
        progress = self._progress
        # Without checkpoints, which a refused gap would invalidate. Keys drop the repeats.
        unchecked = Partitions(self._transport, progress.source, self._timeout)
        async for names in journal.list_channels(progress.batch):
            entries = [Entry(None, name, f"absence-{first.absence}") for name in names]
            async with asyncio.timeout(self._timeout):
                errors = await unchecked.append(entries, (), None)
            for error in errors:
                if error is not None and not isinstance(error, Permanent):
                    raise error
        _LOG.warning(
            "%s used another broker meanwhile. The channels that had events get a resync.",
            self._target,
        )
        first.absence = 0
        await journal.save(self._lease_id, progress)

    async def _compare(self, journal: Journal) -> dict[int, CheckpointValue]:
        """Adopt the target's checkpoints, and return the partitions that are behind."""
        progress, partitions = self._progress, self._partitions
        before = msgspec.msgpack.encode(progress)
        partitions.checkpoints = await partitions.read()
        found: dict[int, Checkpoint] = {i: c for i, c in enumerate(partitions.checkpoints) if c}
        positions = {i: CheckpointValue.parse(c.completed) for i, c in found.items() if c.completed}
        newest = max((value.batch for value in positions.values()), default=0)
        if restored := await self._is_rewound(journal, positions.values()):
            progress.batch = newest
        behind, new, emptied = {}, {}, []
        for index, checkpoint in found.items():
            recorded, position = progress.partitions.get(index), positions.get(index)
            if recorded is None or (recorded.store != checkpoint.store and position is None):
                # A new or emptied partition starts at the current batch.
                if recorded is not None and recorded.batch > recorded.base:
                    emptied.append(recorded.base)
                new[index] = last = progress.batch
                progress.partitions[index] = RecordedPartition(checkpoint.store, last, last)
                continue
            # Without a checkpoint, it is a backup from before its first batch.
            position = position or CheckpointValue(recorded.base)
            recorded.store, recorded.base = checkpoint.store, min(recorded.base, position.batch)
            partitions.stored[index] = position.listed()
            partitions.unrecorded[index] = position.unrecorded(recorded.batch)
            # Higher indexes are those of a broker with more partitions that was used meanwhile.
            covered = range(index, max(progress.partitions) + 1, len(partitions.checkpoints))
            wanted = filter(None, map(progress.partitions.get, covered))
            if not all(position.includes(expected.batch, expected.digest) for expected in wanted):
                behind[index] = position
        if emptied:
            await self._report_empty(journal, min(emptied))
        if msgspec.msgpack.encode(progress) != before:
            await journal.save(self._lease_id, progress)
        if restored:
            self._report_rewind()
        if new:
            await partitions.advance(new)
        return behind

    async def _is_rewound(self, journal: Journal, positions: Iterable[CheckpointValue]) -> bool:
        """Return whether the target has batches that the database has lost.

        One batch beyond the journal is normal after a crash or timeout. Its rows then still exist.
        """
        last = self._progress.batch
        ahead = [position for position in positions if position.batch > last]
        if any(position.batch > last + 1 or position.digest is None for position in ahead):
            return True
        if not ahead:
            return False
        stored = set().union(*(position._replace(carried=b"").listed() for position in ahead))
        absent, changed = await journal.trace(stored, last)
        self._doubtful = set() if absent else changed
        return bool(absent)

    def _report_rewind(self) -> None:
        self._counts["outbox_database_rewinds", self._target] += 1
        _LOG.error(
            "%s has events that the database does not remember sending, so the database was "
            "restored or failed over. Clients and handlers may have seen changes that it lost.",
            self._target,
        )

    async def _report_empty(self, journal: Journal, base: int) -> None:
        self._counts["outbox_target_resets", self._target] += 1
        if self.has_channels:
            # A replay would follow newer events, and take clients back to older states.
            _LOG.error(
                "The broker behind %s, or one of its shards, is new or was emptied. Its clients "
                "resync, so no events have to be sent again.",
                self._target,
            )
            return
        first = await journal.read(base + 1, 1)
        _LOG.error(
            "The broker behind %s is new or was emptied. Its events are not sent again "
            "automatically. To resend those that the outbox still has, run this with your "
            "--config: "
            "tidegate outbox replay --since %s --transport %s",
            self._target,
            f"{first[0][1]:%Y-%m-%dT%H:%M:%SZ}" if first else "1970-01-01",
            self._target,
        )

    async def _resend(self, journal: Journal, behind: dict[int, CheckpointValue]) -> None:
        """Bring partitions up to the journal's last batch, a few batches at a time."""
        _LOG.warning("%s has lost events that it had accepted. Sending them again.", self._target)
        recorded, start = (
            self._progress.partitions,
            min(position.batch for position in behind.values()),
        )
        reached = {
            index: position.batch for index, position in behind.items()
        }  # the last batch found for it
        oldest = 0  # the first batch that the journal returns
        expired = False  # the journal no longer has some of the lost batches
        page: list[tuple[int, datetime, bytes]] = []
        while start <= self._progress.batch and (page := page or await journal.read(start)):
            oldest, since = oldest or page[0][0], page[0][1]
            entries: list[Sent] = []
            while page and len(entries) < _REPAIR_ENTRIES:
                number, _, body = page.pop(0)
                start, batch = number + 1, msgspec.msgpack.decode(body, type=Batch)
                for original, own in batch.entries.items():
                    if (index := original % len(self._partitions.checkpoints)) not in behind:
                        continue
                    stored, previous = self._partitions.stored[index], batch.previous[original]
                    # By digest too: after a crash, a number is sent again, perhaps with other rows.
                    if not behind[index].includes(number, CheckpointValue.of(number, own).digest):
                        entries += [entry for entry in own if entry.fingerprint() not in stored]
                        # True if the partition also lacks the previous batch, and that was pruned.
                        expired |= max(reached[index], recorded[index].base) < previous < oldest
                        reached[index] = number
            while entries:
                entries = await self._resend_some(journal, entries, since)
            await self._partitions.advance(
                {i: start - 1 for i in behind if behind[i].batch < start}
            )
        await self._partitions.advance(dict.fromkeys(behind, self._progress.batch))
        if expired or any(recorded[i].batch > max(reached[i], recorded[i].base) for i in behind):
            self._counts["outbox_target_resets", self._target] += 1
            _LOG.error(
                "%s was restored from a backup that is older than the outbox's journal, so some "
                "events are lost. Keep completed_ttl longer than the age of your backups.",
                self._target,
            )

    async def _resend_some(
        self, journal: Journal, entries: list[Sent], since: datetime
    ) -> list[Sent]:
        """Resend the first entries, with gaps for rows that are gone; return what is left."""
        if not self.may_send():
            raise TransportUnavailable("the repair was interrupted")
        size = count = 0
        while count < min(len(entries), self._repair_limit) and size < MAX_BATCH_BYTES:
            size, count = size + entries[count].size, count + 1
        rows = await journal.find_rows(entries[:count], since)
        items, gaps, later = {}, {}, []
        used: set[str] = set()  # the channels with an event in this round
        waiting: set[str] = set()  # the channels whose further entries go to `later`
        for entry in entries[:count]:
            gone = not entry.size or entry.row not in rows
            if entry.channel in waiting or (gone and self.has_channels and entry.channel in used):
                waiting.add(entry.channel)  # gaps are sent first, so this one needs another round
                later.append(entry)
            elif gone:
                gaps[entry.channel] = msgspec.structs.replace(entry, size=0)
                self._counts["outbox_unrecoverable", self._target] += bool(entry.size)
            else:
                key, channels, frame = rows[entry.row]
                items[Item(Row(entry.row, 0, "pending", key, "", channels, frame=frame))] = entry
                used.add(entry.channel)
        if gaps and not self.has_channels:
            _LOG.error(
                "%s has lost events that the outbox no longer has. Raise completed_ttl.",
                self._target,
            )
        elif gaps and (
            error := next(filter(None, await self._append_gaps([*gaps.values()], None)), None)
        ):
            raise error
        return await self._resend_events(items) + later + entries[count:]

    async def _resend_events(self, items: dict[Item, Sent]) -> list[Sent]:
        """Return the entries that need another round, as gaps where the target now refuses them."""
        if not items:
            return []
        frames = [decode_row(item.row) for item in items]
        deliver = partial(self._deliver, repair=items)
        results = await self._through_middleware(list(items), frames, deliver)
        self._counts["outbox_resent", self._target] += results.count(None)
        left, failed = [], set()
        for entry, error in zip(items.values(), results, strict=True):
            if error is None:
                continue
            if entry.channel in failed or isinstance(error, NotSent):
                left.append(entry)
            elif isinstance(error, UNAVAILABLE) or not (
                self.has_channels or isinstance(error, Permanent)
            ):
                self._repair_limit = max(1, self._repair_limit // 2)
                raise error
            else:
                self._counts["outbox_unrecoverable", self._target] += 1
                left.append(msgspec.structs.replace(entry, size=0))
            failed.add(entry.channel)
        self._repair_limit = min(2 * self._repair_limit, _REPAIR_ENTRIES)
        return left


def _decisive(first: BaseException | None, second: BaseException | None) -> BaseException | None:
    """Combine the results of two channels. One that can still succeed keeps the row alive."""
    if second is None or not (
        isinstance(second, UNAVAILABLE) or isinstance(first, Permanent | None)
    ):
        return first
    return second
