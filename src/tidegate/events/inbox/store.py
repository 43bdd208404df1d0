"""The SQL statements of the inbox. All but `upsert_on_postgres` run in the caller's transaction.

A row's ``event_id`` is the event's identity. Stored rows may have a bare id instead, which stands
for every event with that id until the row expires. Such rows are read, but never written.
"""

from __future__ import annotations

import asyncio
import hashlib
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple
from uuid import uuid4
from weakref import WeakSet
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

# Both upserts complete this owner's leases, and claim the events that have no row of either kind.
# On PostgreSQL, a conflict locks even a row that it does not change. So a claim first looks for the
# row, or it could deadlock with that row's owner. Rows are locked in the order of the arrays.
_UPSERT_POSTGRES: Final = """
INSERT INTO {table} AS inbox (event_id, group_name, status, lock_id, expires_at)
SELECT id, $1::text, status, $2::text, statement_timestamp() + make_interval(secs => seconds)
FROM unnest($3::text[], $4::text[], $5::text[], $6::float8[])
    AS given (id, bare_id, status, seconds)
WHERE status = 'completed' OR (
    SELECT true FROM {table} WHERE event_id IN (id, bare_id) AND group_name = $1::text LIMIT 1
) IS NULL
ON CONFLICT (event_id, group_name) DO UPDATE
SET status = excluded.status, expires_at = excluded.expires_at
WHERE inbox.lock_id = excluded.lock_id AND inbox.status = 'processing'
RETURNING event_id
"""
_UPSERT_SQLITE: Final = """
INSERT INTO tidegate_inbox AS inbox (event_id, group_name, status, lock_id, expires_at)
SELECT :id, :group, :status, :lock,
    strftime('%Y-%m-%d %H:%M:%f000', 'now', printf('%.3f seconds', :seconds))
WHERE :status = 'completed' OR NOT EXISTS (
    SELECT 1 FROM tidegate_inbox WHERE event_id IN (:id, :bare_id) AND group_name = :group
)
ON CONFLICT (event_id, group_name) DO UPDATE
SET status = excluded.status, expires_at = excluded.expires_at
WHERE inbox.lock_id = excluded.lock_id AND inbox.status = 'processing'
"""
_KEY_LOOKUPS: Final = {"enable_seqscan": "off", "jit": "off"}
"""A prepared upsert would otherwise keep the plan for a small table, and scan it for each claim."""


class _Row(NamedTuple):
    """A completion or a claim in an upsert. ``seconds`` is the time until it expires."""

    id: str
    bare_id: str
    status: str
    seconds: float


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
        self._configured: WeakSet[Session] = WeakSet()  # those that have `_KEY_LOOKUPS`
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
        if database.dialect == "postgresql":
            # Waiting could deadlock with this owner's upsert, whose rows need no more renewal.
            unlocked = sa.select(table.c.event_id).where(chosen, owned, processing).correlate(None)
            unlocked = unlocked.with_for_update(skip_locked=True)
            self._renew = self._renew.where(table.c.event_id.in_(unlocked))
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

    async def upsert_on_postgres(
        self, group: str, lock: str, completed: Collection[str], claimed: Mapping[str, str]
    ) -> set[str]:
        """Commit completions and claims in one statement. The pool must be the inbox's own.

        ``claimed`` has the bare id by identity. Return the identities that it wrote. The others
        need `complete`, or `read_bare` and `claim`.
        """
        table = self.database.engine.dialect.identifier_preparer.format_table(self.table)
        statement = _UPSERT_POSTGRES.format(table=table)
        columns = zip(*self._build_rows(completed, claimed), strict=True)
        values = group, lock, *columns
        try:
            async with asyncio.timeout(TIMEOUT), self.database.take_turn():
                session = await Session.borrow(self.database)
                try:
                    if session.direct and session not in self._configured:
                        await session.configure(_KEY_LOOKUPS)
                        self._configured.add(session)
                    written = await session.fetch(statement, values, reuse=True)
                except BaseException as error:
                    await session.discard(error)
                    raise
                await session.release()
        except Exception as error:
            raise self.database.translate(error) from error
        return {event_id for (event_id,) in written}

    def upsert_on_sqlite(
        self,
        connection: sa.Connection,
        group: str,
        lock: str,
        completed: Collection[str],
        claimed: Mapping[str, str],
    ) -> bool:
        """Like `upsert_on_postgres`, but return only whether it wrote them all."""
        owner = {"group": group, "lock": lock}
        rows = [row._asdict() | owner for row in self._build_rows(completed, claimed)]
        return connection.exec_driver_sql(_UPSERT_SQLITE, rows).rowcount == len(rows)

    def _build_rows(self, completed: Collection[str], claimed: Mapping[str, str]) -> list[_Row]:
        rows = [_Row(event_id, "", "completed", 0.0) for event_id in completed]
        for event_id, bare_id in claimed.items():
            rows.append(_Row(event_id, bare_id, "processing", self.lease))
        return sorted(rows)  # one lock order for all consumers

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
