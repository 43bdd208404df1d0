"""The registered subscriptions, and which of them an event becomes a job for.

Every transaction that adds jobs or registrations first locks one row. A relay therefore either
sees a new subscription, or commits its unclaimed jobs before that subscription looks for them.
"""

from __future__ import annotations

import hashlib
import logging
from datetime import datetime, timedelta
from functools import cache, cached_property, lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import uuid4

import sqlalchemy as sa

from tidegate.backends.postgres.session import INDEX_SCANS
from tidegate.errors import TidegateError
from tidegate.events.model.patterns import Pattern
from tidegate.events.outbox.database import OutboxDatabase, bind_fetch
from tidegate.events.outbox.handlers.skipped import has_note, has_skipped
from tidegate.events.outbox.handlers.statements import HandlerRow, Statements
from tidegate.events.outbox.handlers.succession import (
    NAME_MARK,
    add_successors,
    choose_heirs,
    find_passed_over,
    is_candidate,
)
from tidegate.events.outbox.writer import EVENT_COLUMNS
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import Fetch
    from tidegate.events.outbox.row import Row
    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.base import Frame


_LOG: Final = logging.getLogger("tidegate.events")
_CHUNK: Final = 200
_HEARTBEAT: Final = 60.0
"""The age in seconds at which a process renews the ``seen_at`` of its subscriptions."""

_compile: Final = lru_cache(4096)(Pattern)


class Identity(NamedTuple):
    """What identifies a subscription across restarts and processes.

    A target alone identifies the owner of its events that match no subscription.
    """

    target: str
    name: str = ""
    group_name: str | None = None
    pattern: str = ""

    @property
    def id(self) -> str:
        """The stored id, which is also the name of the lease claim."""
        return "@" + hashlib.sha256(ascii(tuple(self)).encode()).hexdigest()[:16]


LOCK: Final = Identity("")
"""The row that serves as the lock. Its ``seen_at`` is when jobs were last copied."""


class Locked(NamedTuple):
    """What the holder of the lock has read."""

    handlers: dict[str, HandlerRow]  # the subscriptions, by id
    last_job: int
    now: datetime


class StillCopying(TidegateError):
    """A hand-over has to wait for the end of an inheritance."""


class Registry:
    """A subscription is ``active``, ``replaced`` or ``ended``. Only the last gets no new jobs.

    A rename looks like one service stopping and another starting. The successor therefore gets
    copies of the jobs, and the ``replaced`` subscription keeps its own in case it returns.
    ``succession.py`` chooses the successor.

    Attributes:
        named: the ids of this process's subscriptions that have an explicit name.
        table_id: tells this table from those in other schemas, which share the notifications.
            It is known after `register` or `lock`.
    """

    def __init__(self, database: OutboxDatabase, tables: Tables, ttl: float) -> None:
        self._database = database
        self._tables = tables
        self._handler = tables.handler
        self._job = tables.job
        self._ttl = ttl
        self.named: set[str] = set()
        self.table_id = ""
        self._all = sa.select(tables.handler).where(tables.handler.c.id != LOCK.id)
        self._insert_lock = self._build_insert(LOCK.id, LOCK)

    @cached_property
    def statements(self) -> Statements:
        """The frequent statements. A process that only publishes never builds them."""
        return Statements(self._database, self._tables, LOCK.id)

    async def lock(self, fetch: Fetch) -> Locked:
        """Take the lock until the transaction ends."""
        while not await fetch(self.statements.lock):
            await fetch(self._insert_lock)
        # A statement does not see what commits while it waits for a lock, so this is a second one.
        handlers = self._index_handlers(await fetch(self.statements.handlers))
        lock_row = handlers.pop(LOCK.id)
        return Locked(handlers, lock_row.last_job, lock_row.now)

    async def read_handlers(self) -> dict[str, HandlerRow]:
        """Return the subscriptions by id, without taking the lock."""
        handlers = self._index_handlers(await self._read(self.statements.handlers))
        handlers.pop(LOCK.id, None)
        return handlers

    async def revisions(self) -> dict[str, str]:
        """Return a value for each subscription that changes when it gets jobs."""
        return dict(await self._read(self.statements.revisions))

    @unit_of_work
    async def retry_now(self, *conditions: sa.ColumnElement[bool]) -> int:
        """End the retry delay of jobs, and return their number."""
        job = self._job
        now = self._database.now()
        async with self._database.begin() as connection:
            handlers = await self._lock(connection)
            update = job.update().where(job.c.due_at > now, *conditions).values(due_at=now)
            if count := (await connection.execute(update)).rowcount:
                await self._update(connection, list(handlers), revision=uuid4().hex)
        return count

    @unit_of_work
    async def register(self, local: Collection[Identity]) -> None:
        """Record that this process has these subscriptions."""
        max_age = timedelta(seconds=min(_HEARTBEAT, self._ttl / 4))
        handlers = (await self.read_handlers()).values()
        fresh = {row.id: row.state for row in handlers if row.now - row.seen_at < max_age}
        are_active = all(fresh.get(identity.id) == "active" for identity in local)
        if not are_active or any(mark not in fresh for mark in self._list_marks(local)):
            async with self._database.begin() as connection:
                await self.register_in(connection, local)

    async def register_in(self, connection: AsyncConnection, local: Collection[Identity]) -> None:
        """Take the lock, and store subscriptions as active."""
        known = await self._lock(connection)
        handler = self._handler
        ids = [identity.id for identity in local]
        for identity in local:
            if identity.id not in known:
                await connection.execute(self._build_insert(identity.id, identity))
        if marks := self._list_marks(local):
            for mark in marks:
                if mark not in known:
                    await connection.execute(self._build_insert(mark, Identity("")))
            await self._update(connection, marks, seen_at=self._database.now())
        await self._update(
            connection, ids, state="active", successors="", seen_at=self._database.now()
        )
        rows = {row.id: row for row in await connection.execute(self._all)}
        # These run side by side, so `is_candidate` must not take one for another's successor.
        newest = max(rows[handler_id].created_at for handler_id in ids)
        older = handler.update().where(handler.c.id.in_(ids), handler.c.newest_peer_at < newest)
        await connection.execute(older.values(newest_peer_at=newest))

    @unit_of_work
    async def end(self, handler_id: str, lease_id: str = "") -> bool:
        """Stop adding jobs for a subscription, unless a process with another lease runs it."""
        async with self._database.begin() as connection:
            handlers = await self._lock(connection)
            if handler_id not in handlers or handler_id in await self.running(connection, lease_id):
                return False
            await self._update(
                connection, [handler_id], state="ended", seen_at=self._database.now()
            )
        return True

    @unit_of_work
    async def hand_over(self, old_id: str, heir_id: str) -> bool:
        """End a stopped subscription, with a newer one as its successor. Return false if refused.

        The successor gets the jobs that it has missed, and those that it had are deleted. If
        neither is known, the job stays. Each chunk of jobs is moved in one transaction, so an
        interrupted call can be repeated.

        Raises:
            StillCopying: `inherit` has copied only some of the jobs.
        """
        job = self._job
        own = job.c.handler == old_id
        list_types = sa.select(job.c.event_type).where(own).distinct()
        stored: set[str] = set()  # that query reads all jobs, so it runs only if a chunk is empty
        while True:
            async with self._database.begin() as connection:
                handlers = await self._lock(connection)
                old = handlers.get(old_id)
                heir = handlers.get(heir_id)
                if old is None or heir is None or not _can_succeed(heir, old):
                    return False
                if old_id in await self.running(connection):
                    return False
                _check_not_copying(old, heir)
                types = [name for name in stored if _compile(heir.pattern).matches(name)]
                missed = _match_missed(job, heir, old, types, handlers)
                if rows := await self._chunk(connection, own, missed):
                    moved = await self._copy(connection, rows, heir)
                    await connection.execute(job.delete().where(own, self._has_id(moved)))
                elif unseen := set(await connection.scalars(list_types)) - stored:
                    stored |= unseen
                else:
                    now = self._database.now()
                    await self._update(
                        connection, [old_id], state="ended", successors=heir_id, seen_at=now
                    )
                    break
        handled = job.c.event_type.in_(types)
        # The earlier jobs that remain are those that an inferred succession has copied.
        is_known = (job.c.created_at <= heir.created_at) | has_note(job)
        await self.purge(own, handled, is_known, ~has_skipped(job, [heir_id]))
        async with self._database.connect() as connection:
            kept = await connection.scalar(sa.select(sa.func.count()).where(own, handled))
        if kept:
            _LOG.warning(
                "%d of the jobs of %s stay unclaimed, because it is unknown whether %s has had "
                "their events. Check them with `tidegate outbox list --status unclaimed`. To "
                "delete them, run `tidegate outbox forget %s`.",
                kept,
                old.name,
                heir.name,
                old_id,
            )
        return True

    @unit_of_work
    async def drop_inherited(self, handler_id: str) -> None:
        """Delete those jobs of a replaced subscription that its successors have received too."""
        job = self._job
        own = job.c.handler == handler_id
        async with self._database.connect() as connection:
            handlers = {row.id: row for row in await connection.execute(self._all)}
            old = handlers[handler_id]
            heirs = [
                handlers[successor] for successor in old.successors.split() if successor in handlers
            ]
            stored = await connection.scalars(sa.select(job.c.event_type).where(own).distinct())
            types = [event_type for event_type in stored if matching(heirs, old.target, event_type)]
        await self.purge(
            own, job.c.event_type.in_(types), ~has_skipped(job, old.successors.split())
        )

    async def running(self, connection: AsyncConnection, except_lease: str = "") -> set[str]:
        """Return the names of the claims that live processes have joined."""
        claim = self._tables.claim
        relay = self._tables.relay
        query = sa.select(claim.c.name).join(relay, relay.c.id == claim.c.relay)
        live = relay.c.expires_at > self._database.now(), relay.c.id != except_lease
        return set(await connection.scalars(query.where(*live)))

    @unit_of_work
    async def adopt(self, targets: Collection[str]) -> None:
        """Move unclaimed jobs to all the subscriptions that now match them."""
        job = self._job
        for target in targets:
            unclaimed = job.c.handler == Identity(target).id
            async with self._database.connect() as connection:
                handlers = (await connection.execute(self._all)).all()
                query = sa.select(job.c.event_type).where(unclaimed).distinct()
                stored = await connection.scalars(query)
                types = [name for name in stored if matching(handlers, target, name)]
            last = 0
            while types:
                async with self._database.begin() as connection:
                    current = (await self._lock(connection)).values()
                    rows = await self._chunk(
                        connection, unclaimed, job.c.event_type.in_(types), job.c.id > last
                    )
                    if not rows:
                        break
                    last = rows[-1].id
                    moved = set()
                    for handler in current:
                        moved |= await self._copy(connection, rows, handler)
                    await connection.execute(job.delete().where(unclaimed, self._has_id(moved)))

    @unit_of_work
    async def inherit(self, local: Collection[str]) -> None:
        """Hand over the earlier jobs of the subscriptions that local ones may have replaced."""
        handlers = (await self.read_handlers()).values()
        own = [handler for handler in handlers if handler.id in local]
        others = [handler for handler in handlers if handler.id not in local]
        predecessors = [old for old in others if any(is_candidate(new, old) for new in own)]
        if not predecessors:
            return
        async with self._database.connect() as connection:
            running = await self.running(connection)
        # After two renames, the second must be recorded first, or a job could be copied twice.
        predecessors.sort(key=lambda old: old.created_at, reverse=True)
        for old in predecessors:
            if old.id in running:  # It still runs somewhere, so nothing has replaced it.
                continue
            has_more = True
            while has_more:
                has_more = await self._inherit_chunk(old.id, local)

    @unit_of_work
    async def expire(self) -> None:
        """End subscriptions that were absent for the retention, and delete old unclaimed jobs."""
        handler = self._handler
        job = self._job
        outbox = self._tables.outbox
        async with self._database.connect() as connection:
            now = (await connection.execute(sa.select(self._database.now()))).scalar_one()
            limit = now - timedelta(seconds=self._ttl)
            absent = (await connection.execute(self._all.where(handler.c.seen_at < limit))).all()
        for subscription in absent:
            if subscription.state != "ended" and await self.end(subscription.id):
                _LOG.warning(
                    "No process has run handler %s for unclaimed_ttl, so it gets no more events.",
                    subscription.name,
                )
        gone = sa.and_(handler.c.state == "ended", handler.c.seen_at < limit)
        # This includes the unclaimed jobs, because their owner has no row.
        expired = job.c.handler.not_in(sa.select(handler.c.id).where(~gone))
        if count := await self.purge(expired, job.c.created_at < limit):
            _LOG.error("Deleted %d events that no handler claimed within unclaimed_ttl.", count)
        if absent:
            # Delete ended subscriptions that no job and no dead row refers to.
            used = sa.union(
                sa.select(job.c.handler),
                sa.select(outbox.c.delivered).where(outbox.c.delivered.startswith("@")),
            )
            async with self._database.begin() as connection:
                handlers = (await self._lock(connection)).values()
                # Nobody renews a stopped subscription's mark, but its name must stay explicit.
                marks = [row.id + NAME_MARK for row in handlers if row.state != "active"]
                unused = handler.c.id.not_in([LOCK.id, *marks, *await connection.scalars(used)])
                await connection.execute(handler.delete().where(gone, unused))

    @unit_of_work
    async def purge(self, *conditions: sa.ColumnElement[bool]) -> int:
        """Delete jobs and return their number."""
        job = self._job
        total = 0
        # Each chunk starts after this job, instead of passing the jobs that stay again.
        owner = ""
        last = 0
        while True:
            async with self._database.connect() as connection:
                # Two queries, because MySQL would not use the index to compare a pair of columns.
                rest = job.c.handler == owner, job.c.id > last
                rows = await self._chunk(connection, *rest, *conditions) if owner else []
                rows = rows or await self._chunk(connection, job.c.handler > owner, *conditions)
            if not rows:
                return total
            # Subscriptions share job ids, so each statement deletes the jobs of only one.
            owner = rows[0].handler
            ids = [row.id for row in rows if row.handler == owner]
            last = ids[-1]
            delete = job.delete().where(job.c.handler == owner, self._has_id(ids))
            async with self._database.begin() as connection:
                await self._lock(connection)
                total += (await connection.execute(delete.where(*conditions))).rowcount

    async def _inherit_chunk(self, old_id: str, local: Collection[str]) -> bool:
        """Copy some jobs to the heirs, or else record the succession. Return whether to go on."""
        job = self._job
        async with self._database.begin() as connection:
            handlers = await self._lock(connection)
            old = handlers.get(old_id)
            if old is None:
                return False
            candidates = [new for new in handlers.values() if is_candidate(new, old)]
            if not candidates:
                return False  # another process has done it
            heirs = choose_heirs(old, handlers, local)
            if not heirs:
                await self._rule_out(connection, old, candidates)
                return False
            newest = max(heir.created_at for heir in heirs)
            # `last_job` is how far the copying has come. Heirs have the jobs since their creation.
            earlier = job.c.id > old.last_job, job.c.created_at <= newest
            if rows := await self._chunk(connection, job.c.handler == old_id, *earlier):
                for heir in heirs:
                    missed = [row for row in rows if row.created_at <= heir.created_at]
                    await self._copy(connection, missed, heir)
                await self._update(connection, [old_id], last_job=rows[-1].id)
                return True
            await self._update(
                connection,
                [old_id],
                state="replaced" if old.state == "active" else old.state,
                successors=" ".join(heir.id for heir in heirs),
                newest_peer_at=max(new.created_at for new in [*candidates, *heirs]),
                last_job=0,
            )
            running = await self.running(connection)
        _report_succession(old, heirs, handlers.values())
        for new in find_passed_over(old, heirs, handlers, local, running):
            _LOG.warning(
                "Handler %s is new too, but got none of the jobs of %s. If it is the successor, "
                "run `tidegate outbox forget %s --successor %s`. Without that option, the command "
                "deletes those jobs.",
                new.name,
                old.name,
                old.id,
                new.id,
            )
        return False

    async def _rule_out(
        self, connection: AsyncConnection, old: HandlerRow, candidates: Sequence[HandlerRow]
    ) -> None:
        """Keep these from inheriting later, when the rows of their own predecessors expire."""
        newest = max(candidate.created_at for candidate in candidates)
        await self._update(connection, [old.id], newest_peer_at=newest)
        if old.state == "active":
            newer = sorted(f"{new.name} is {new.id}" for new in candidates)
            _LOG.warning(
                "Handler %s is not running, and has no successor, so its jobs wait. If one of the "
                "newer handlers replaces it (%s), run `tidegate outbox forget %s --successor ID` "
                "with that handler's id. If it was removed, omit `--successor`.",
                old.name,
                ", ".join(newer),
                old.id,
            )

    async def _chunk(self, connection: AsyncConnection, *conditions: Any) -> Sequence[Any]:
        job = self._job
        if self._database.dialect == "postgresql":  # or it may sort all jobs for each chunk
            settings = [sa.func.set_config(*setting, sa.true()) for setting in INDEX_SCANS.items()]
            await connection.execute(sa.select(*settings))
        query = sa.select(*job.c["handler", "id", "targets", "event_type", "created_at"])
        query = query.where(*conditions).order_by(job.c.handler, job.c.id).limit(_CHUNK)
        return (await connection.execute(query)).all()

    async def _copy(self, connection: AsyncConnection, rows: Sequence[Any], to: Any) -> set[int]:
        """Copy the matching jobs of one owner to a subscription, and return their ids."""
        job = self._job
        names = ("id", *EVENT_COLUMNS, "created_at")
        ids = {row.id for row in rows if matching([to], row.targets, row.event_type)}
        if ids:
            source = sa.select(*job.c[names], sa.literal(to.id))
            source = source.where(job.c.handler == rows[0].handler, self._has_id(ids))
            insert = self._database.insert_new(job).from_select([*names, "handler"], source)
            await connection.execute(insert)
            await self._update(connection, [to.id], revision=uuid4().hex)
            # The copies may be behind a worker's cursor; see ``long_queue.py``.
            await self._update(connection, [LOCK.id], seen_at=self._database.now())
        return ids

    async def _lock(self, connection: AsyncConnection) -> dict[str, Any]:
        """Take the lock until the transaction ends, and return the subscriptions by id."""
        return (await self.lock(bind_fetch(connection))).handlers

    def _index_handlers(self, rows: Sequence[Any]) -> dict[str, HandlerRow]:
        handlers = {handler.id: handler for handler in map(HandlerRow._make, rows)}
        if LOCK.id in handlers:
            self.table_id = handlers[LOCK.id].created_at.isoformat()
        return handlers

    async def _read(self, statement: sa.Executable) -> Sequence[Any]:
        rows = await self._database.fetch_on_listener(statement)
        return await self._database.fetch(statement) if rows is None else rows

    def _has_id(self, ids: Collection[int]) -> sa.ColumnElement[bool]:
        """Match jobs by id. See `Statements` for why the range is needed."""
        job_id = self._job.c.id
        return job_id.in_(ids) & job_id.between(min(ids, default=0), max(ids, default=0))

    def _list_marks(self, local: Collection[Identity]) -> list[str]:
        """Return the ids of the rows that mark the explicit names among these."""
        return [identity.id + NAME_MARK for identity in local if identity.id in self.named]

    def _build_insert(self, row_id: str, identity: Identity) -> sa.Insert:
        times = dict.fromkeys(("created_at", "seen_at", "newest_peer_at"), self._database.now())
        insert = self._database.insert_new(self._handler)
        insert = insert.values(id=row_id, **identity._asdict())
        return insert.values(state="ended", successors="", revision="", **times)

    async def _update(self, connection: AsyncConnection, ids: Collection[str], **new: Any) -> None:
        handler = self._handler
        await connection.execute(handler.update().where(handler.c.id.in_(ids)).values(new))


def addressees(delivered: str | None) -> list[str]:
    """Return the subscriptions that an outbox row is restricted to, because it failed there."""
    return [token for token in (delivered or "").split() if token.startswith("@")]


def matching(handlers: Collection[Any], target: str, event_type: str) -> list[str]:
    """Return the ids of the subscription rows that get a job for an event."""
    return [
        handler.id
        for handler in handlers
        if handler.target == target
        and handler.state != "ended"
        and _compile(handler.pattern).matches(event_type)
    ]


def find_owners(
    handlers: dict[str, HandlerRow], target: str, events: Sequence[tuple[Row, Frame]]
) -> list[list[str]]:
    """Return, for each event, the ids of the subscriptions that get a job."""

    @cache
    def find(delivered: str | None, event_type: str) -> list[str]:
        # A row that has failed in one subscription is only for that one, or its successors.
        failed = addressees(delivered)
        owners = [
            owner
            for owner in add_successors(failed, handlers)
            if owner in failed or _compile(handlers[owner].pattern).matches(event_type)
        ]
        return owners or matching(handlers.values(), target, event_type)

    return [find(row.delivered, frame.envelope.type) for row, frame in events]


def find_skipped(
    handlers: dict[str, HandlerRow],
    target: str,
    events: Sequence[tuple[Row, Frame]],
    owners: Sequence[list[str]],
) -> list[list[str]]:
    """Return, for each event, the ids of the subscriptions that match it but are no owners."""

    @cache
    def find(event_type: str, event_owners: frozenset[str]) -> list[str]:
        others = [row for row in handlers.values() if row.id not in event_owners]
        peers = [row for row in others if row.target == target]
        return [row.id for row in peers if _compile(row.pattern).matches(event_type)]

    return [
        find(frame.envelope.type, frozenset(event_owners))
        for (_row, frame), event_owners in zip(events, owners, strict=True)
    ]


def _can_succeed(heir: HandlerRow, old: HandlerRow) -> bool:
    # Only a newer subscription is known to lack the jobs from before its creation.
    if heir.state != "active" or heir.created_at <= old.created_at:
        return False
    return heir.target == old.target and _compile(heir.pattern).overlaps(_compile(old.pattern))


def _check_not_copying(old: HandlerRow, heir: HandlerRow) -> None:
    # Only the end of an inheritance records which candidates have received the copies. The worker
    # of any other successor would not continue it, so a refusal might never end.
    if old.last_job and is_candidate(heir, old):
        raise StillCopying(
            f"A worker is still copying the jobs of {old.name} to a handler that seems to replace "
            f"it, so a hand-over would repeat jobs. Keep the worker of {heir.name} running, and "
            "try again when the copy has ended."
        )


def _match_missed(
    job: sa.Table,
    heir: HandlerRow,
    old: HandlerRow,
    types: Collection[str],
    handlers: Mapping[str, HandlerRow],
) -> sa.ColumnElement[bool]:
    """Match the jobs of these types whose events are known not to have reached ``heir``."""

    def has_missed(handler_id: str) -> sa.ColumnElement[bool]:
        is_earlier = job.c.created_at <= handlers[handler_id].created_at
        return is_earlier | has_skipped(job, [handler_id])

    # Earlier successions may lead from `old` to `heir`. They have passed on the jobs of their
    # types, except for those that every subscription on the way has missed.
    successors = add_successors(old.successors.split(), handlers)
    way = [step for step in successors if heir.id in add_successors([step], handlers)]
    patterns = [_compile(handlers[step].pattern) for step in way if step in old.successors.split()]
    passed_on = {name for name in types if any(pattern.matches(name) for pattern in patterns)}
    was_left_out = sa.and_(has_skipped(job, way), *map(has_missed, way))
    return sa.or_(
        job.c.event_type.in_(set(types) - passed_on) & has_missed(heir.id),
        job.c.event_type.in_(passed_on) & was_left_out,
    )


def _report_succession(
    old: HandlerRow, heirs: Sequence[HandlerRow], handlers: Collection[HandlerRow]
) -> None:
    """Log who replaces ``old``, and whether the jobs of several handlers may have been mixed."""
    heir_ids = {heir.id for heir in heirs}
    new_names = sorted({heir.name for heir in heirs if not heir.successors})
    old_names = {old.name}
    for other in handlers:
        if other.id not in heir_ids and heir_ids.intersection(other.successors.split()):
            old_names.add(other.name)
    if len(new_names) > 1 or len(old_names) > 1:
        _LOG.warning(
            "The names do not show which handler replaces which, so the waiting jobs and requeued "
            "dead letters of %s go to %s. Check for repeated work. To avoid this, give each "
            "handler a name= before you rename it.",
            " and ".join(sorted(old_names)),
            " and ".join(new_names),
        )
    if not any(_compile(heir.pattern).covers(_compile(old.pattern)) for heir in heirs):
        _LOG.warning(
            "Handler %s has a narrower pattern than before (%s), so it inherits only the jobs that "
            "match. To run any others, deploy the old pattern until they are done.",
            old.name,
            old.pattern,
        )
    if old.state == "active":
        _LOG.warning(
            "Handler %s is not running, and %s seems to replace it. Its events are kept as "
            "unclaimed. If it will not return, run `tidegate outbox forget %s`.",
            old.name,
            " or ".join(new_names),
            old.id,
        )
