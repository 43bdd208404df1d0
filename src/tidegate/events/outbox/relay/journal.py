"""The journal: which rows a target accepted, in the order in which they were sent.

Row ids do not give that order, because they commit out of order and the history renumbers them.
"""

from __future__ import annotations

import uuid
import zlib
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from tidegate.backends.sql.database import as_utc
from tidegate.events.outbox.relay.lease import LeaseLost
from tidegate.events.outbox.relay.store import CHUNK
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence
    from datetime import datetime

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.backends.postgres.staging import StagedCall
    from tidegate.events.outbox.relay.lease import Lease
    from tidegate.events.sql.tables import Tables


_PAGE: Final = 100
_CLOCK_MARGIN: Final = timedelta(seconds=1)


class Sent(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An event or gap that a target accepted.

    Attributes:
        event_id: finds the row in the history; empty if no history is kept.
        checksum: of the stored frame, because event ids need not be unique.
        size: of the stored frame; 0 for a gap.
    """

    row: int
    event_id: str
    checksum: int
    size: int
    channel: str

    def fingerprint(self) -> bytes:
        """Return 8 bytes that identify it in a checkpoint."""
        checksum = zlib.crc32(self.channel.encode(), self.checksum + self.size)
        return ((self.row & 0xFFFFFFFF) << 32 | checksum).to_bytes(8)


class Batch(msgspec.Struct, array_like=True):
    """What each partition accepted, and the number of the batch before it there."""

    entries: dict[int, list[Sent]] = {}
    previous: dict[int, int] = {}


class RecordedPartition(msgspec.Struct, array_like=True):
    """What a partition should hold.

    Attributes:
        store: see `Checkpoint`.
        base: the last batch before this store was first used.
        batch: the last batch that it accepted, or ``base``.
        digest: of that batch's checkpoint.
        absence: in the first partition, a random number from when a broker without checkpoints
            took this store's place, until the gaps for that time are stored.
        count: in the first partition, how many partitions the broker had at the last comparison
            that included this one; 0 if unknown.
        restore: a random number from the database's last restore; see `Entry`. Every partition has
            it, because any of them can be emptied.
        lacks_gaps: the gaps for that restore are not all stored yet.
    """

    store: str
    base: int
    batch: int
    digest: int = 0
    absence: int = 0
    count: int = 0
    restore: int = 0
    lacks_gaps: bool = False


class Progress(msgspec.Struct):
    """A target's row."""

    source: str
    destination: str
    batch: int
    partitions: dict[int, RecordedPartition]


class StoredBatch(NamedTuple):
    """A row of the journal."""

    number: int
    sent_at: datetime
    body: bytes  # an encoded `Batch`


class StoredEvent(NamedTuple):
    """The columns of an outbox or history row that a resend needs."""

    key: bytes | None
    channels: str
    frame: bytes


class JournalWrite(msgspec.Struct, frozen=True):
    """Adds a batch. It fails if the database no longer has the previous one, as after a restore."""

    advance: sa.Update
    insert: Callable[..., sa.Insert]  # takes conditions
    values: dict[str, Any]
    staged: StagedCall | None = None  # the store runs it last

    async def __call__(self, connection: AsyncConnection) -> None:
        """Run both statements."""
        if not (await connection.execute(self.advance, self.values)).rowcount:
            raise LeaseLost
        await connection.execute(self.insert(), self.values)


class Journal:
    """The statements for one target."""

    def __init__(
        self, database: BackgroundDatabase, tables: Tables, lease: Lease, target: str
    ) -> None:
        self._database = database
        self._tables = tables
        self._lease = lease
        self._name = target
        self._own = tables.journal.c.target == target
        self._update = tables.target.update().where(tables.target.c.name == target)
        number = sa.bindparam("number", type_=sa.BigInteger)
        self._advance = self._update.where(tables.target.c.batch == number - 1).values(
            batch=number, partitions=sa.bindparam("state")
        )
        body = sa.bindparam("body", type_=sa.LargeBinary)
        self._new_batch = sa.select(sa.literal(target), number, database.now(), body)

    @unit_of_work
    async def load(self, lease_id: str) -> Progress:
        """Read the target's row, creating it at first."""
        table = self._tables.target
        # The lock waits for a write that timed out but is still running.
        query = sa.select(table).where(table.c.name == self._name).with_for_update()
        async with self._lease.fenced(lease_id) as connection:
            if row := (await connection.execute(query)).first():
                partitions = msgspec.msgpack.decode(
                    row.partitions, type=dict[int, RecordedPartition]
                )
                return Progress(row.source, row.destination, row.batch, partitions)
            progress = Progress(uuid.uuid4().hex, "", 0, {})
            await connection.execute(table.insert().values(name=self._name, **_columns(progress)))
            return progress

    @unit_of_work
    async def read_last_store(self) -> str:
        """Return the id of the broker that was last relayed to, if it keeps checkpoints."""
        table = self._tables.target
        for row in await self._fetch(sa.select(table).where(table.c.name == self._name)):
            first = msgspec.msgpack.decode(row.partitions, type=dict[int, RecordedPartition]).get(0)
            if first is not None and first.store == row.destination:
                return first.store
        return ""

    @unit_of_work
    async def read_last_batch(self) -> int:
        """Return the number that `load` would give to `Progress.batch`, without a lock."""
        table = self._tables.target
        rows = await self._fetch(sa.select(table.c.batch).where(table.c.name == self._name))
        return rows[0].batch if rows else 0

    @unit_of_work
    async def save(self, lease_id: str, progress: Progress) -> None:
        """Replace the target's row."""
        async with self._lease.fenced(lease_id) as connection:
            await connection.execute(self._update.values(_columns(progress)))

    def write(self, progress: Progress, batch: Batch) -> JournalWrite:
        """Return the statements that add the batch that ``progress`` ends with."""
        state, body = map(msgspec.msgpack.encode, (progress.partitions, batch))
        values = {"number": progress.batch, "state": state, "body": body}
        return JournalWrite(self._advance, self._insert, values)

    @unit_of_work
    async def read(self, first: int, limit: int = _PAGE) -> list[StoredBatch]:
        """Return the batches from the number ``first``, in order."""
        journal = self._tables.journal
        query = sa.select(journal).where(self._own, journal.c.batch >= first).order_by("batch")
        async with self._database.connect() as connection:
            rows = await connection.execute(query.limit(limit))
            return [StoredBatch(row.batch, as_utc(row.sent_at), row.entries) for row in rows]

    @unit_of_work
    async def find_rows(self, entries: Sequence[Sent], since: datetime) -> dict[int, StoredEvent]:
        """Return the events of those entries whose rows still exist, by original row id."""
        outbox = self._tables.outbox
        history = self._tables.history
        missing = {entry.row: entry for entry in entries if entry.size}  # gaps need no row
        found: dict[int, StoredEvent] = {}

        async def search(table: sa.Table, *where: Any, recent: bool = False) -> None:
            """Move entries from ``missing`` to ``found`` if the selected rows have them."""
            query = sa.select(*table.c["event_id", "event_key", "channels", "frame"]).where(*where)
            if recent:
                query = query.where(table.c.completed_at >= since - _CLOCK_MARGIN)
                query = query.order_by(table.c.completed_at).limit(len(missing))
            rows = {}
            for row in await connection.execute(query):
                checksum = zlib.crc32(row.frame)
                rows[row.event_id, checksum] = row
                rows["", checksum] = row  # without a history, entries have no event id
            for entry in list(missing.values()):
                if match := rows.get((entry.event_id, entry.checksum)):
                    del missing[entry.row]
                    found[entry.row] = StoredEvent(match.event_key, match.channels, match.frame)

        async with self._database.connect() as connection:
            await search(outbox, outbox.c.id.in_(missing))
            # Event ids have no index, so look where the rows usually are before scanning.
            # A row that another target gave up on can also have been requeued under a new id.
            for table, recent in (history, True), (outbox, False), (history, False):
                if ids := {entry.event_id for entry in missing.values()} - {""}:
                    await search(table, table.c.event_id.in_(ids), recent=recent)
        return found

    @unit_of_work
    async def trace(self, fingerprints: set[bytes], batch: int) -> tuple[set[bytes], set[bytes]]:
        """Look for the rows of entries that a target stored after a batch, the journal's last.

        Return the entries whose row does not exist, and those whose row id has other contents.
        """
        outbox = self._tables.outbox
        history = self._tables.history
        journal = self._tables.journal
        ids = {fingerprint: int.from_bytes(fingerprint[:4]) for fingerprint in fingerprints}
        async with self._database.connect() as connection:
            # A fingerprint has only the low 32 bits of the id, so take the newest id with those.
            last = await connection.scalar(sa.select(sa.func.max(outbox.c.id))) or 0
            wanted = {last - (last - low_id) % 2**32 for low_id in ids.values()}
            query = sa.select(*outbox.c["id", "channels", "frame"]).where(outbox.c.id.in_(wanted))
            rows = (await connection.execute(query)).all()
            present = {row.id % 2**32 for row in rows}
            unknown = fingerprints - _list_fingerprints(rows)
            absent = {fingerprint for fingerprint in unknown if ids[fingerprint] not in present}
            if not absent:
                return absent, unknown
            # A relay without checkpoints may have completed them. The history has other ids.
            recorded = sa.select(journal.c.sent_at).where(self._own, journal.c.batch == batch)
            limit = len(absent) + CHUNK  # it may have completed other rows too
            query = sa.select(*history.c["id", "channels", "frame"]).limit(limit)
            if since := await connection.scalar(recorded):
                query = query.where(history.c.completed_at > since)
            rows = (await connection.execute(query.order_by(history.c.completed_at))).all()
        completed = {fingerprint[4:] for fingerprint in _list_fingerprints(rows)}  # checksums only
        lost = {fingerprint for fingerprint in absent if fingerprint[4:] not in completed}
        return lost, unknown - absent

    async def list_channels(self, batch: int) -> AsyncIterator[set[str]]:
        """Yield, a page at a time, the channels of rows that may have been sent after a batch."""
        outbox = self._tables.outbox
        history = self._tables.history
        last = await self.read(batch, 1)
        recent: sa.ColumnElement[bool] = sa.true()
        if last:
            recent = history.c.completed_at >= last[0].sent_at - _CLOCK_MARGIN
        # In this order, because rows move to the history meanwhile.
        for table, condition in (outbox, outbox.c.delivered.is_not(None)), (history, recent):
            query = sa.select(*table.c["id", "channels"]).where(condition).order_by("id")
            after = 0
            while rows := await self._fetch(query.where(table.c.id > after).limit(CHUNK)):
                after = rows[-1].id
                if names := {name for row in rows for name in row.channels.split()}:
                    yield names

    @unit_of_work
    async def prune(self, seconds: float) -> None:
        """Delete the batches that are older than ``seconds``."""
        journal = self._tables.journal
        oldest = sa.select(*journal.c["batch", "sent_at"]).where(self._own).order_by("batch")
        page = oldest.limit(CHUNK).subquery()
        expired = sa.select(sa.func.max(page.c.batch))
        expired = expired.where(page.c.sent_at < self._database.now(-seconds))
        while True:
            async with self._database.begin() as connection:
                if (last := await connection.scalar(expired)) is None:
                    return
                await connection.execute(journal.delete().where(self._own, journal.c.batch <= last))

    @unit_of_work
    async def _fetch(self, query: sa.Select[Any]) -> Sequence[sa.Row[Any]]:
        async with self._database.connect() as connection:
            return (await connection.execute(query)).all()

    def _insert(self, *conditions: sa.ColumnElement[bool]) -> sa.Insert:
        journal = self._tables.journal
        return journal.insert().from_select(list(journal.c), self._new_batch.where(*conditions))


def _list_fingerprints(rows: Sequence[Any]) -> set[bytes]:
    """Return the fingerprints of all events and gaps that rows can become."""
    found = set()
    for row in rows:
        checksum = zlib.crc32(row.frame)
        for channel in "", *row.channels.split():
            for size in 0, len(row.frame):
                found.add(Sent(row.id, "", checksum, size, channel).fingerprint())
    return found


def _columns(progress: Progress) -> dict[str, Any]:
    partitions = msgspec.msgpack.encode(progress.partitions)
    return msgspec.structs.asdict(progress) | {"partitions": partitions}
