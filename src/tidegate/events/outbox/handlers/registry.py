"""The registered subscriptions, and the moves of jobs between them.

Every transaction that adds jobs or registrations first locks one row. A relay therefore either
sees a new subscription, or commits its unclaimed jobs before that subscription looks for them.
"""

from __future__ import annotations

import asyncio
import logging
from datetime import datetime, timedelta
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import uuid4

import sqlalchemy as sa

from tidegate._internal.tasks import is_periodic
from tidegate.backends.postgres.session import INDEX_SCANS
from tidegate.events.outbox.commands import format_command
from tidegate.events.outbox.database import OutboxDatabase, bind_fetch
from tidegate.events.outbox.handlers.missed import match_inherited, match_lacking, match_missed
from tidegate.events.outbox.handlers.owners import (
    NAME_MARK,
    TAKEOVER_MARK,
    Identity,
    are_namesakes,
    are_versions,
    can_go_last,
    choose_owners,
    compile_pattern,
    explain_refusals,
    is_ahead,
    is_giving_way,
    list_successors,
    matching,
    overlap,
    select_types,
)
from tidegate.events.outbox.handlers.skipped import has_note, has_skipped
from tidegate.events.outbox.handlers.statements import HandlerRow, Statements
from tidegate.events.outbox.writer import EVENT_COLUMNS
from tidegate.events.sql.database import read_only_work, unit_of_work

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import Fetch
    from tidegate.events.outbox.handlers.owners import Handlers
    from tidegate.events.sql.tables import Tables


_LOG: Final = logging.getLogger("tidegate.events")
_CHUNK: Final = 200
_TAKEOVER_CHUNK: Final = 10_000
_TAKEOVER_BYTES: Final = 16 * 1024 * 1024
"""Much more would lock a SQLite file for seconds, and could make the transaction time out."""

_TAKEOVER_PAUSE: Final = 0.15
"""Lets the application write between two chunks. SQLite polls for its lock every 0.1 s."""

_HEARTBEAT: Final = 60.0
"""The age in seconds at which a process renews the ``seen_at`` of its subscriptions."""

_TIME_TO_JOIN: Final = timedelta(seconds=5)
"""A newer version looks stopped between its registration and the start of its worker."""


LOCK: Final = Identity("")
"""The row that serves as the lock. Its ``seen_at`` is when jobs were last copied."""


class Locked(NamedTuple):
    """What the holder of the lock has read."""

    handlers: dict[str, HandlerRow]  # the subscriptions, by id
    last_job: int
    now: datetime


class Waiting(NamedTuple):
    """The subscriptions that must run no job yet, because another version may have their queue."""

    identities: set[Identity]
    is_brief: bool = False  # they only wait until other processes can see that they run


class Registry:
    """A subscription is ``active``, ``replaced`` or ``ended``. Only the last gets no new jobs.

    Time never ends an active subscription, because a removed handler looks like a stopped service.
    A stopped subscription is ``replaced`` when another version of its handler takes its jobs; see
    ``owners.py``. The table can also have an event's job once for every version, and copies for
    successors, as 0.12.0 stores them. So a subscription can hold jobs that its successors have had.

    Attributes:
        local: this bus's subscriptions. Each has the default name that its explicit name replaces,
            or else an empty string.
        table_id: tells this table from those in other schemas, which share the notifications.
            It is known after `register` or `lock`.
    """

    def __init__(self, database: OutboxDatabase, tables: Tables, ttl: float) -> None:
        self._database = database
        self._tables = tables
        self._handler = tables.handler
        self._job = tables.job
        self._ttl = ttl
        self.local: dict[Identity, str] = {}
        self.table_id = ""
        self._reported: set[str] = set()  # by `_report_unrelated`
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

    def is_settled(self, local: Collection[Identity], handlers: Handlers) -> bool:
        """Return whether neither `register` nor a running bus's `take_over` has anything to do."""
        has_namesake = any(row.state == "active" for row in _list_namesakes(local, handlers))
        return not has_namesake and self._are_registered(local, handlers)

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

    def format_forget(self, *arguments: str) -> str:
        """Return the command ``tidegate outbox forget`` for a message."""
        return format_command(self._database, "forget", *arguments)

    @read_only_work
    async def find_refusals(self, local: Collection[Identity]) -> dict[Identity, str]:
        """Return what `register` would refuse, and store nothing."""
        async with self._database.connect() as connection:
            handlers = self._index_handlers(await bind_fetch(connection)(self.statements.handlers))
        return explain_refusals(local, self.local.copy(), handlers, self.format_forget)

    @unit_of_work
    async def register(self, local: Collection[Identity]) -> dict[Identity, str]:
        """Record that this process has these subscriptions. Return the refused ones, and why."""
        if self._are_registered(local, await self.read_handlers()):
            return {}
        async with self._database.begin() as connection:
            return await self.register_in(connection, local)

    async def register_in(
        self, connection: AsyncConnection, local: Collection[Identity]
    ) -> dict[Identity, str]:
        """Take the lock, and store subscriptions as active. Return the refused ones, and why."""
        known = await self._lock(connection)
        now = self._database.now()
        subscribed = self.local.copy()  # it may change meanwhile, also in another thread
        local = [identity for identity in local if identity in subscribed]
        refusals = explain_refusals(local, subscribed, known, self.format_forget)
        accepted = [identity for identity in local if identity not in refusals]
        new = [identity for identity in accepted if identity.id not in known]
        for identity in new:
            await connection.execute(self._build_insert(identity.id, identity))
        if marks := self._find_marks(accepted):
            for mark, default_name in marks.items():
                if mark not in known:
                    await connection.execute(self._build_insert(mark, Identity("", default_name)))
                elif known[mark].name != default_name:
                    await self._update(connection, [mark], name=default_name)
            await self._update(connection, list(marks), seen_at=now)
        ids = [identity.id for identity in accepted]
        # After a rollback, the version that has the queue keeps it until its processes stop.
        if returning := [row_id for row_id in ids if _was_taken_over(row_id, known)]:
            await self._update(connection, returning, created_at=now)
        await self._update(connection, ids, state="active", successors="", seen_at=now)
        await self._record_peers(connection)
        if new:
            await self._report_stopped(connection, new, known.values())
        return refusals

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
        """
        job = self._job
        own = job.c.handler == old_id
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
                types = select_types(heir, stored)
                missed = match_missed(job, heir, old, types, handlers)
                if rows := await self.read_chunk(connection, own, missed):
                    moved = await self._copy(connection, rows, heir)
                    await connection.execute(job.delete().where(own, self.has_id(moved)))
                elif unseen := await self.list_types(connection, own) - stored:
                    stored |= unseen
                else:
                    now = self._database.now()
                    await self._update(
                        connection, [old_id], state="ended", successors=heir_id, seen_at=now
                    )
                    break
        handled = job.c.event_type.in_(types)
        # The earlier jobs that remain have ids up to `last_job`, and were already copied.
        is_known = (job.c.created_at <= heir.created_at) | has_note(job)
        is_known &= job.c.id > old.last_job
        await self.purge(own, handled, is_known, ~has_skipped(job, [heir_id]))
        async with self._database.connect() as connection:
            kept = await connection.scalar(sa.select(sa.func.count()).where(own, handled))
        if kept:
            _LOG.warning(
                "%d of the jobs of %s stay unclaimed, because it is unknown whether %s has had "
                "their events. Check them with %s. To delete them, run %s.",
                kept,
                old.name,
                heir.name,
                format_command(self._database, "list", "--status", "unclaimed"),
                self.format_forget(old_id),
            )
        return True

    @unit_of_work
    async def drop_inherited(self, handler_id: str) -> None:
        """Delete those jobs of a replaced subscription that its successors have received too."""
        job = self._job
        own = job.c.handler == handler_id
        handlers = await self.read_handlers()
        old = handlers[handler_id]
        heirs = [heir for heir in list_successors(old, handlers) if heir.state != "ended"]
        async with self._database.connect() as connection:
            stored = await self.list_types(connection, own)
        is_inherited = match_inherited(job, heirs, stored)
        await self.purge(own, is_inherited, ~has_skipped(job, old.successors.split()))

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
                stored = await self.list_types(connection, unclaimed)
                types = [name for name in stored if matching(handlers, target, name)]
            last = 0
            while types:
                async with self._database.begin() as connection:
                    current = await self._lock(connection)
                    rows = await self.read_chunk(
                        connection, unclaimed, job.c.event_type.in_(types), job.c.id > last
                    )
                    if not rows:
                        break
                    last = rows[-1].id
                    owners = {name: choose_owners(current, target, name) for name in types}
                    moved = set()
                    for handler in current.values():
                        own = [row for row in rows if handler.id in owners[row.event_type]]
                        moved |= await self._copy(connection, own, handler)
                    await connection.execute(job.delete().where(unclaimed, self.has_id(moved)))

    @unit_of_work
    async def take_over(self, local: Collection[Identity], *, is_start: bool) -> Waiting:
        """Move the jobs of the stopped versions of these subscriptions to them.

        A version that is no longer active gets none of their jobs, so only a start looks at it.
        A version looks stopped until its claim is stored, so until then it neither takes nor runs
        jobs. Otherwise two starting versions would take each other's.
        """
        handlers = await self.read_handlers()
        if not _list_rivals(local, handlers, is_start=is_start):
            return Waiting(set())
        ids = {identity.id for identity in local}
        async with self._database.connect() as connection:
            running = await self.running(connection)
        if versioned := _find_versioned(ids, handlers):
            # Another version's move may be about to commit. Any later move sees these claims.
            async with self._database.begin() as connection:
                handlers = await self._lock(connection)
                running = await self.running(connection)
        own = [row for row in handlers.values() if row.id in ids]
        others = _list_rivals(local, handlers, is_start=is_start)
        unseen = {row.id for row in own if row.id in versioned and not _is_seen(row, running)}
        # These take nothing over yet, because the running version is the next in line.
        behind = unseen | {
            heir.id
            for heir in own
            if any(old.id in running and is_ahead(old, heir, handlers) for old in others)
        }
        waiting = behind.copy()
        for old in others:
            heirs = [heir for heir in own if are_versions(old, heir, handlers)]
            may_be_starting = not is_start and old.now - old.created_at < _TIME_TO_JOIN
            if not heirs:
                if old.id not in running and not may_be_starting:
                    self._report_unrelated(old, own, handlers)
                continue
            gives_way = is_giving_way(old, heirs, handlers)
            if old.id in running and not gives_way:
                continue
            blocked = {heir.id for heir in heirs if gives_way or is_ahead(old, heir, handlers)}
            if may_be_starting and not blocked:
                continue
            if not behind.isdisjoint(heir.id for heir in heirs):
                waiting |= blocked
                continue
            if not await self._move_to_versions(old.id, heirs):
                waiting |= {heir.id for heir in heirs} if is_start else blocked
                continue
            pattern = compile_pattern(old.pattern)
            is_covered = any(compile_pattern(heir.pattern).covers(pattern) for heir in heirs)
            if old.state == "active" and not is_covered:
                _LOG.warning(
                    "Handler %s has a narrower pattern than before (%s), so it takes only the jobs "
                    "that match. To run any others, deploy the old pattern until they are done.",
                    old.name,
                    old.pattern,
                )
        identities = {identity for identity in local if identity.id in waiting}
        return Waiting(identities, is_brief=bool(unseen))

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
                rows = await self.read_chunk(connection, *rest, *conditions) if owner else []
                rows = rows or await self.read_chunk(connection, job.c.handler > owner, *conditions)
            if not rows:
                return total
            # Subscriptions share job ids, so each statement deletes the jobs of only one.
            owner = rows[0].handler
            ids = [row.id for row in rows if row.handler == owner]
            last = ids[-1]
            delete = job.delete().where(job.c.handler == owner, self.has_id(ids))
            async with self._database.begin() as connection:
                await self._lock(connection)
                total += (await connection.execute(delete.where(*conditions))).rowcount

    async def list_types(
        self, connection: AsyncConnection, condition: sa.ColumnElement[bool]
    ) -> set[str]:
        """Return the event types of some jobs. This reads all of those jobs."""
        query = sa.select(self._job.c.event_type).where(condition).distinct()
        return set(await connection.scalars(query))

    async def read_chunk(self, connection: AsyncConnection, *conditions: Any) -> Sequence[Any]:
        """Return as many matching jobs as one transaction should change, by owner and id."""
        job = self._job
        if self._database.dialect == "postgresql":  # or it may sort all jobs for each chunk
            settings = [sa.func.set_config(*setting, sa.true()) for setting in INDEX_SCANS.items()]
            await connection.execute(sa.select(*settings))
        query = sa.select(*job.c["handler", "id", "targets", "event_type", "created_at"])
        query = query.where(*conditions).order_by(job.c.handler, job.c.id).limit(_CHUNK)
        return (await connection.execute(query)).all()

    def has_id(self, ids: Collection[int]) -> sa.ColumnElement[bool]:
        """Match jobs by id. See `Statements` for why the range is needed."""
        job_id = self._job.c.id
        return job_id.in_(ids) & job_id.between(min(ids, default=0), max(ids, default=0))

    async def _record_peers(self, connection: AsyncConnection) -> None:
        """Keep `are_versions` from merging the namesakes that this bus has side by side."""
        ids = {identity.id for identity in self.local.copy()}
        own = [row for row in (await self._lock(connection)).values() if row.id in ids]
        for row in own:
            times = [other.created_at for other in own if are_namesakes(row, other)]
            if times and max(times) > row.newest_peer_at:
                await self._update(connection, [row.id], newest_peer_at=max(times))

    async def _report_stopped(
        self, connection: AsyncConnection, new: Collection[Identity], known: Collection[HandlerRow]
    ) -> None:
        """Warn of stopped handlers that differ from a new one only in their name or their group."""
        present = await self.running(connection) | {identity.id for identity in self.local.copy()}
        for old in known:
            if old.state != "active" or old.id in present:
                continue
            for identity in new:
                keeps_name = identity.name == old.name
                keeps_group = identity.group_name == old.group_name
                is_alike = (identity.target, identity.pattern) == (old.target, old.pattern)
                if is_alike and (keeps_name or keeps_group):
                    _LOG.warning(
                        "Handler %s is not running, so its jobs wait. If the new handler %s "
                        "replaces it, run %s.",
                        old.name,
                        identity.name,
                        self.format_forget(old.id, "--successor", identity.id),
                    )

    def _report_unrelated(
        self, old: HandlerRow, own: Collection[HandlerRow], handlers: Mapping[str, HandlerRow]
    ) -> None:
        """Warn once of a stopped subscription that has a local name, but none of its events.

        It is not replaced, because it may be another service's handler.
        """
        if old.state != "active" or old.id in self._reported:
            return
        for row in own:
            is_alike = (row.target, row.name, row.group_name) == (
                old.target,
                old.name,
                old.group_name,
            )
            if is_alike and row.id + NAME_MARK in handlers and not overlap(row, old):
                self._reported.add(old.id)
                _LOG.warning(
                    "Handler %s on %s has stopped, but still collects jobs. If %s replaces "
                    "that pattern, run %s.",
                    old.name,
                    old.pattern,
                    row.pattern,
                    self.format_forget(old.id),
                )
                return

    async def _move_to_versions(self, old_id: str, heirs: Sequence[HandlerRow]) -> bool:
        """Move a stopped subscription's jobs, and mark it as replaced. Return false if it runs.

        One transaction moves them all, unless that would block other writers. After the first of
        several, the subscription gives way, so the move continues even if its process returns.
        """
        job = self._job
        own = job.c.handler == old_id
        stored: set[str] = set()  # as in `hand_over`
        while True:
            async with self._database.begin() as connection:
                handlers = await self._lock(connection)
                old = handlers.get(old_id)
                heirs = [handlers[heir.id] for heir in heirs]
                running = await self.running(connection)
                if old is None or not all(_is_seen(heir, running) for heir in heirs):
                    return False
                gives_way = is_giving_way(old, heirs, handlers)
                is_new = ~match_inherited(job, list_successors(old, handlers), stored)
                is_new &= job.c.id > old.last_job
                missed = [match_lacking(job, heir, stored) for heir in heirs]
                chunk = own & is_new & sa.or_(*missed)
                if last_id := await self._find_chunk_end(connection, chunk):
                    chunk &= job.c.id <= last_id
                    if not gives_way and can_go_last(old, handlers):
                        await self._unmark(connection, [old, *heirs])
                        await connection.execute(self._build_insert(old_id + TAKEOVER_MARK, LOCK))
                        await self._update(connection, [old_id], created_at=old.now)
                elif unseen := await self.list_types(connection, own) - stored:
                    stored |= unseen
                    continue
                else:
                    successors = {*old.successors.split(), *(heir.id for heir in heirs)}
                    state = "replaced" if old.state == "active" else old.state
                    await self._update(
                        connection, [old_id], state=state, successors=" ".join(sorted(successors))
                    )
                    await self._unmark(connection, [old, *heirs])
                for heir in heirs:
                    is_wanted = job.c.event_type.in_(select_types(heir, stored))
                    await self._insert_copies(connection, chunk & is_wanted, heir.id)
                await connection.execute(job.delete().where(chunk))
                # A worker that has started meanwhile may have read these jobs.
                if not gives_way and old_id in await self.running(connection):
                    await connection.rollback()
                    return False
            if not last_id:
                return True
            await asyncio.sleep(_TAKEOVER_PAUSE)

    async def _unmark(self, connection: AsyncConnection, rows: Collection[HandlerRow]) -> None:
        marks = [row.id + TAKEOVER_MARK for row in rows]
        await connection.execute(self._handler.delete().where(self._handler.c.id.in_(marks)))

    async def _find_chunk_end(
        self, connection: AsyncConnection, chosen: sa.ColumnElement[bool]
    ) -> int | None:
        """Return the id of the job that fills a takeover's transaction, if any does."""
        job = self._job
        query = sa.select(job.c.id, sa.func.length(job.c.frame)).where(chosen)
        rows = await connection.execute(query.order_by(job.c.id).limit(_TAKEOVER_CHUNK))
        total = 0
        for count, (job_id, size) in enumerate(rows.all(), start=1):
            total += size
            if count == _TAKEOVER_CHUNK or total >= _TAKEOVER_BYTES:
                return int(job_id)
        return None

    async def _copy(self, connection: AsyncConnection, rows: Sequence[Any], to: Any) -> set[int]:
        """Copy the matching jobs of one owner to a subscription, and return their ids."""
        ids = {row.id for row in rows if matching([to], row.targets, row.event_type)}
        if ids:
            chosen = (self._job.c.handler == rows[0].handler) & self.has_id(ids)
            await self._insert_copies(connection, chosen, to.id)
        return ids

    async def _insert_copies(
        self, connection: AsyncConnection, chosen: sa.ColumnElement[bool], owner: str
    ) -> None:
        job = self._job
        names = ("id", *EVENT_COLUMNS, "created_at")
        source = sa.select(*job.c[names], sa.literal(owner)).where(chosen)
        insert = self._database.insert_new(job).from_select([*names, "handler"], source)
        await connection.execute(insert)
        await self._update(connection, [owner], revision=uuid4().hex)
        # The copies may be behind a worker's cursor; see ``long_queue.py``.
        await self._update(connection, [LOCK.id], seen_at=self._database.now())

    async def _lock(self, connection: AsyncConnection) -> dict[str, Any]:
        """Take the lock until the transaction ends, and return the subscriptions by id."""
        return (await self.lock(bind_fetch(connection))).handlers

    def _index_handlers(self, rows: Sequence[Any]) -> dict[str, HandlerRow]:
        handlers = {handler.id: handler for handler in map(HandlerRow._make, rows)}
        if LOCK.id in handlers:
            self.table_id = handlers[LOCK.id].created_at.isoformat()
        return handlers

    async def _read(self, statement: sa.Executable) -> Sequence[Any]:
        if is_periodic.get():  # so it joins the other checks
            return await self._database.fetch(statement)
        rows = await self._database.fetch_on_listener(statement)
        return await self._database.fetch(statement) if rows is None else rows

    def _are_registered(self, local: Collection[Identity], handlers: Handlers) -> bool:
        """Return whether these subscriptions are active, and need no heartbeat yet."""
        max_age = timedelta(seconds=min(_HEARTBEAT, self._ttl / 4))
        fresh = {row.id: row.state for row in handlers.values() if row.now - row.seen_at < max_age}
        are_active = all(fresh.get(identity.id) == "active" for identity in local)
        return are_active and all(mark in fresh for mark in self._find_marks(local))

    def _find_marks(self, local: Collection[Identity]) -> dict[str, str]:
        """Return the default names of the named ones, by the id of the row that marks each."""
        names = {identity.id + NAME_MARK: self.local.get(identity) for identity in local}
        return {mark: name for mark, name in names.items() if name}

    def _build_insert(self, row_id: str, identity: Identity) -> sa.Insert:
        times = dict.fromkeys(("created_at", "seen_at", "newest_peer_at"), self._database.now())
        insert = self._database.insert_new(self._handler)
        insert = insert.values(id=row_id, **identity._asdict())
        return insert.values(state="ended", successors="", revision="", **times)

    async def _update(self, connection: AsyncConnection, ids: Collection[str], **new: Any) -> None:
        handler = self._handler
        await connection.execute(handler.update().where(handler.c.id.in_(ids)).values(new))


def _list_namesakes(local: Collection[Identity], handlers: Handlers) -> list[HandlerRow]:
    """Return the other subscriptions that differ from one of these only in their pattern."""
    ids = {identity.id for identity in local}
    names = {(identity.target, identity.name, identity.group_name) for identity in local}
    others = [row for row in handlers.values() if row.id not in ids]
    return [row for row in others if (row.target, row.name, row.group_name) in names]


def _list_rivals(
    local: Collection[Identity], handlers: Handlers, *, is_start: bool
) -> list[HandlerRow]:
    """Return the namesakes that may have jobs for these subscriptions."""
    return [row for row in _list_namesakes(local, handlers) if is_start or row.state == "active"]


def _find_versioned(ids: Collection[str], handlers: Handlers) -> set[str]:
    """Return those of these subscriptions that have another version."""
    own = [row for row in handlers.values() if row.id in ids]
    others = [row for row in handlers.values() if row.id not in ids]
    return {row.id for row in own if any(are_versions(row, old, handlers) for old in others)}


def _is_seen(row: HandlerRow, running: Collection[str]) -> bool:
    """Whether other processes can tell that a subscription runs."""
    return row.state == "active" and row.id in running


def _was_taken_over(handler_id: str, handlers: Mapping[str, HandlerRow]) -> bool:
    old = handlers.get(handler_id)
    if old is None:
        return False
    return any(are_versions(old, heir, handlers) for heir in list_successors(old, handlers))


def _can_succeed(heir: HandlerRow, old: HandlerRow) -> bool:
    # Only a newer subscription is known to lack the jobs from before its creation.
    if heir.state != "active" or heir.created_at <= old.created_at:
        return False
    return overlap(heir, old)
