"""The SQL statements of the inbox. All but `write_few` run in the caller's transaction.

A row's ``event_id`` is the event's identity. Stored rows may have a bare id instead, which stands
for every event with that id until the row expires. Such rows are read, but never written.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Any, Final, Literal
from uuid import uuid4
from zlib import crc32

import sqlalchemy as sa
from sqlalchemy.dialects import postgresql

from tidegate.backends.postgres.session import Session
from tidegate.backends.sql.database import TIMEOUT
from tidegate.events.model.identity import get_bare_id
from tidegate.events.sql.tables import Tables

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from tidegate.backends.sql.database import Database
    from tidegate.events.model.envelope import Envelope


Claim = Literal["acquired", "completed", "busy"]

_MAX_LENGTH: Final = 128
_CLEANUP_CHUNK: Final = 1000
_RENEWALS_PER_LEASE: Final = 4
ABANDONED_AFTER: Final = 20.0

# This statement is prepared. An UPDATE could keep the plan for an empty table, but an upsert always
# uses the primary key. It locks rows in the order of its arrays. With several rows that this owner
# has leased, it could deadlock with a renewal.
_WRITE_FEW: Final = """
INSERT INTO {table} AS inbox (event_id, group_name, status, lock_id, expires_at)
SELECT id, $1::text, status, $2::text, statement_timestamp() + make_interval(secs => seconds)
FROM unnest($3::text[], $4::text[], $5::float8[]) AS given (id, status, seconds)
WHERE status = 'completed'
    OR NOT EXISTS (SELECT FROM {table} WHERE event_id = $6::text AND group_name = $1::text)
ON CONFLICT (event_id, group_name) DO UPDATE
SET status = excluded.status, expires_at = excluded.expires_at
WHERE inbox.lock_id = excluded.lock_id AND inbox.status = 'processing'
RETURNING event_id
"""


def storable(name: str) -> str:
    """Return an id or group name, or its hash if a database could reject or conflate it."""
    if len(name) <= _MAX_LENGTH and name.isprintable() and not name.endswith(" "):
        return name
    return hashlib.sha256(name.encode(errors="surrogatepass")).hexdigest()


def make_bare_id(envelope: Envelope) -> str:
    """Return the ``event_id`` of a row that has only this event's id."""
    return storable(get_bare_id(envelope))


class InboxStore:
    """The inbox rows, leased for ``lease`` seconds at a time by the database's clock."""

    def __init__(self, database: Database, lease: float) -> None:
        self.database = database
        self.lease = lease
        self.renewal_interval = min(lease, ABANDONED_AFTER) / _RENEWALS_PER_LEASE
        # An expiry reveals the last renewal only if the owner has the same lease duration.
        self._lock_prefix = f"{crc32(b'%f' % lease):08x}"
        self.table = table = Tables(sa.MetaData(schema=database.schema)).inbox
        group = sa.bindparam("group", type_=sa.String)
        lock = sa.bindparam("lock", type_=sa.String)
        now = database.now()
        expiry = database.now(lease)
        values: dict[str, Any] = {
            "group_name": group,
            "status": sa.literal("processing"),
            "lock_id": lock,
            "expires_at": expiry,
        }
        self._insert: sa.Insert
        if database.dialect == "postgresql":
            ids = sa.bindparam("ids", type_=postgresql.ARRAY(sa.String))
            chosen = table.c.event_id == sa.any_(ids)
            rows = sa.select(sa.func.unnest(ids), *values.values())
            insert = postgresql.insert(table).from_select(["event_id", *values], rows)
            self._insert = insert.on_conflict_do_nothing()
            # Under SERIALIZABLE, an UPDATE's read would make unrelated handlers conflict.
            self._upsert = insert.on_conflict_do_update(
                index_elements=list(table.primary_key),
                set_={"status": "completed", "expires_at": now},
                where=table.c.lock_id == insert.excluded.lock_id,
            ).returning(table.c.status)
        else:
            chosen = table.c.event_id.in_(sa.bindparam("ids", expanding=True))
            self._insert = database.insert_new(table).values(values)
        self._insert = self._insert.execution_options(preserve_rowcount=True)
        chosen &= table.c.group_name == group
        owned = table.c.lock_id == lock
        processing = table.c.status == "processing"
        available = processing & (owned | (table.c.expires_at <= now))
        update = table.update().where(chosen)
        self._take_over = update.where(available).values(lock_id=lock, expires_at=expiry)
        self._read = sa.select(table.c.event_id, table.c.status, table.c.lock_id).where(chosen)
        self._read_valid = self._read.where(~processing | (table.c.expires_at > now))
        self._renew = update.where(owned, processing).values(expires_at=expiry)
        self._complete = update.where(owned).values(status="completed", expires_at=now)
        self._release = table.delete().where(chosen, owned, processing)
        # A renewal sets the expiry to its own time plus ``lease``. So this selects the rows whose
        # last renewal was at least `ABANDONED_AFTER` seconds ago.
        self._release_abandoned = table.delete().where(
            chosen,
            processing,
            table.c.lock_id.startswith(self._lock_prefix),
            table.c.expires_at <= database.now(lease - ABANDONED_AFTER),
        )

    def create_lock(self) -> str:
        """Return a new lease owner's id."""
        return self._lock_prefix + uuid4().hex[:24]

    def read_bare(
        self, connection: sa.Connection, group: str, bare_ids: Collection[str]
    ) -> dict[str, Claim]:
        """Return those of the bare ids that are completed or leased."""
        parameters = {"group": group, "ids": list(bare_ids)}
        return {
            bare_id: "completed" if status == "completed" else "busy"
            for bare_id, status, _ in connection.execute(self._read_valid, parameters)
        }

    def claim(
        self, connection: sa.Connection, group: str, lock: str, ids: Collection[str]
    ) -> dict[str, Claim]:
        """Lease the events that are new or whose lease has expired."""
        parameters = _parameters(group, lock, ids)
        rows: Any = parameters
        if self.database.dialect != "postgresql":
            rows = [
                {"group": group, "lock": lock, "event_id": event_id}
                for event_id in parameters["ids"]
            ]
        if connection.execute(self._insert, rows).rowcount == len(ids):
            return dict.fromkeys(ids, "acquired")
        # Some rows exist already. Take the expired ones, and then read who owns each.
        connection.execute(self._take_over, parameters)
        claims: dict[str, Claim] = dict.fromkeys(ids, "busy")
        for event_id, status, owner in connection.execute(self._read, parameters):
            if status == "completed":
                claims[event_id] = "completed"
            elif owner == lock:
                claims[event_id] = "acquired"
        return claims

    def complete(
        self, connection: sa.Connection, group: str, lock: str, ids: Collection[str]
    ) -> set[str]:
        """Mark events as handled, and return those that ``lock`` no longer owns."""
        parameters = _parameters(group, lock, ids)
        if connection.execute(self._complete, parameters).rowcount == len(ids):
            return set()
        rows = connection.execute(self._read, parameters)
        return set(ids) - {event_id for event_id, _, owner in rows if owner == lock}

    async def write_few(
        self, group: str, lock: str, completed: Collection[str], claimed: Mapping[str, str]
    ) -> set[str]:
        """On PostgreSQL, commit at most one completion and one claim in one statement.

        ``claimed`` has the bare id by identity. Return the identities that it wrote. The others
        have another owner, are already completed, or have a row with their bare id.
        """
        table = self.database.engine.dialect.identifier_preparer.format_table(self.table)
        statement = _WRITE_FEW.format(table=table)
        rows = [(event_id, "completed", 0.0) for event_id in completed]
        rows += [(event_id, "processing", self.lease) for event_id in claimed]
        rows.sort()  # one lock order for all consumers
        ids = [event_id for event_id, _, _ in rows]
        statuses = [status for _, status, _ in rows]
        bare_id = next(iter(claimed.values()), "")
        values = group, lock, ids, statuses, [seconds for _, _, seconds in rows], bare_id
        try:
            async with asyncio.timeout(TIMEOUT):
                session = await Session.borrow(self.database)
                try:
                    written = await session.fetch(statement, values, reuse=True)
                except BaseException as error:
                    await session.discard(error)
                    raise
                await session.release()
        except Exception as error:
            raise self.database.translate(error) from error
        return {event_id for (event_id,) in written}

    def complete_locked(
        self, connection: sa.Connection, group: str, lock: str, event_id: str
    ) -> bool:
        """Complete an event that this transaction claimed. If false, the caller must roll back."""
        if self.database.dialect != "postgresql":
            return not self.complete(connection, group, lock, [event_id])
        status = connection.scalar(self._upsert, _parameters(group, lock, [event_id]))
        return bool(status == "completed")

    def renew(self, connection: sa.Connection, group: str, lock: str, ids: Collection[str]) -> None:
        """Extend leases."""
        connection.execute(self._renew, _parameters(group, lock, ids))

    def release(
        self, connection: sa.Connection, group: str, lock: str, ids: Collection[str]
    ) -> None:
        """Give up the leases of events that were not handled."""
        connection.execute(self._release, _parameters(group, lock, ids))

    def release_abandoned(
        self, connection: sa.Connection, group: str, ids: Collection[str]
    ) -> None:
        """End the leases whose owners have missed several renewals."""
        connection.execute(self._release_abandoned, {"group": group, "ids": sorted(ids)})

    def clean_up(self, connection: sa.Connection, retention: float) -> bool:
        """Delete a chunk of old completed and abandoned rows; return whether more may remain."""
        table = self.table
        old = table.c.expires_at < self.database.now(-retention)
        query = sa.select(table.c.event_id).where(old).order_by(table.c.expires_at)
        ids = connection.scalars(query.limit(_CLEANUP_CHUNK)).all()
        if ids:
            connection.execute(table.delete().where(table.c.event_id.in_(ids), old))
        return len(ids) == _CLEANUP_CHUNK


def _parameters(group: str, lock: str, ids: Collection[str]) -> dict[str, Any]:
    return {"group": group, "lock": lock, "ids": sorted(ids)}  # one lock order for all consumers
