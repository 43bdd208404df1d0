"""The statements that run for every job or batch. They are built once, for all subscriptions.

A queue's statistics are always stale. So on PostgreSQL, each statement on the job table either has
one possible plan under `INDEX_SCANS`, or names a range of the primary key.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa

from tidegate.events.outbox.database import LONG_IDLE_LIMIT
from tidegate.events.outbox.writer import EVENT_COLUMNS

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Sequence
    from datetime import datetime

    from tidegate.backends.sql.database import Database
    from tidegate.events.sql.tables import Tables


HEAD_ROWS: Final = 32
_SMALL_EVENT_BYTES: Final = 4096
"""A scan includes the events up to this size. Larger events are loaded if the worker has room."""


type _Select = Callable[[str], sa.Select[*tuple[Any, ...]]]
"""Builds a query whose parameters' names have the given suffix."""


class HandlerRow(NamedTuple):
    """A row of the handler table, and the database's time when it was read."""

    id: str
    target: str
    name: str
    group_name: str | None
    pattern: str
    state: str
    successors: str
    last_job: int
    created_at: datetime
    seen_at: datetime
    newest_peer_at: datetime
    revision: str
    now: datetime


class Statements:
    """``lock_id`` is the handler table's row that serves as a lock, and has the last job's id."""

    def __init__(self, database: Database, tables: Tables, lock_id: str) -> None:
        self._database = database
        self._is_postgres = database.dialect == "postgresql"
        self._handler = handler = tables.handler
        self._job = job = tables.job
        self._is_lock = handler.c.id == lock_id
        self._own = job.c.handler == sa.bindparam("owner")
        self._own_ids = sa.select(job.c.id).where(self._own)
        # For queries by `due_at`. SQLite would prefer the primary key, and sort all the jobs.
        self._own_failed = self._own if self._is_postgres else self._own.is_(sa.true())
        self._now = sa.bindparam(
            "now", type_=job.c.due_at.type
        )  # SQLite's clock moves between rows
        self._limit = sa.bindparam("limit", type_=sa.Integer)

        # The relay adds jobs.
        self.lock = self._build_lock()
        self.handlers = sa.select(*handler.c[HandlerRow._fields[:-1]], database.now())
        self.insert = job.insert()
        self.advance = self._build_advance()
        if self._is_postgres:
            self.insert_and_advance = self._build_array_insert().add_cte(self.advance.cte())

        # A worker runs them.
        self.revisions = sa.select(handler.c.id, handler.c.revision)
        self.now = sa.select(database.now())
        self.next_retry = self._build_next_retry()
        self.scan = self._build_scan()
        self.update = job.update().where(self._own, job.c.id == sa.bindparam("job_id"))
        chosen = self._is_chosen()
        self.load = self._select_load()
        self.load_events = sa.select(*job.c[("id", *EVENT_COLUMNS)]).where(chosen).with_for_update()
        self.delete = job.delete().where(chosen)

        # `SharedJobs` serves several workers at once.
        self._unions: dict[tuple[_Select, int], sa.Executable] = {}  # by part and their number
        self.delete_one = job.delete().where(self._own, job.c.id == sa.bindparam("job_id"))
        if self._is_postgres:
            self.delete_unlocked = self._build_delete_unlocked()

        # `LongQueue` passes the jobs that wait.
        offset = sa.bindparam("offset", type_=sa.Integer)
        self.job_at = self._own_ids.order_by(job.c.id).offset(offset).limit(1)
        self.marks = self._build_marks(self._own_ids.order_by(job.c.id.desc()).limit(1))
        in_page = (job.c.id > sa.bindparam("after")) & (job.c.id <= sa.bindparam("end"))
        self.types = sa.select(job.c.event_type).where(self._own, in_page).distinct()
        self.listing = self._build_listing().where(in_page)
        self.retries = self._build_retries()
        self.pick = self._build_pick()

    def bind_heads(self, owners: Collection[str]) -> tuple[sa.Executable, dict[str, Any]]:
        """Return the query for the first jobs of several subscriptions, and its parameters."""
        return self._unite(self._select_head, [{"owner": owner} for owner in owners])

    def bind_loads(
        self, requests: Sequence[dict[str, Any]]
    ) -> tuple[sa.Executable, dict[str, Any]]:
        """Return `load` for several sets of its parameters, and the combined parameters."""
        return self._unite(self._select_load, requests)

    def _unite(
        self, select: _Select, requests: Sequence[dict[str, Any]]
    ) -> tuple[sa.Executable, dict[str, Any]]:
        """Return a UNION ALL with a part for each request, and its parameters.

        The number of parts is a power of two, so that few statements are compiled and prepared.
        The spare parts name no subscription.
        """
        count = 1 << (len(requests) - 1).bit_length()
        if (select, count) not in self._unions:
            parts = [select(f"_{index}") for index in range(count)]
            if self._database.dialect == "sqlite":  # it allows LIMIT only in a part's subquery
                parts = [sa.select(part.subquery()) for part in parts]
            self._unions[select, count] = sa.union_all(*parts) if count > 1 else parts[0]
        spares = [requests[0] | {"owner": ""}] * (count - len(requests))
        values = {
            f"{name}_{index}": value
            for index, request in enumerate([*requests, *spares])
            for name, value in request.items()
        }
        return self._unions[select, count], values

    def _build_lock(self) -> sa.Executable:
        lock = sa.select(self._handler.c.id).where(self._is_lock).with_for_update()
        if self._is_postgres:  # a frozen process must not keep it
            for name, value in LONG_IDLE_LIMIT.items():
                lock = lock.add_columns(sa.func.set_config(name, value, True))
        return lock

    def _build_advance(self) -> sa.Update:
        """Store the ``last`` job's id, and give the ``changed`` subscriptions a new revision."""
        handler = self._handler
        last = sa.bindparam("last", type_=sa.BigInteger)
        return (
            handler.update()
            .where(self._is_lock | self._is_one_of(handler.c.id, "changed"))
            .values(last_job=sa.case((self._is_lock, last), else_=handler.c.last_job))
            .values(revision=sa.bindparam("new_revision"))
        )

    def _build_array_insert(self) -> sa.Insert:
        """Add a job for each event and owner. An event is sent once, however many owners it has.

        INSERT INTO job SELECT unnest(string_to_array(owners, ' ')), now(), id, slot, ...
        FROM unnest(:all_owners, :all_id, :all_slot, ...) AS events (owners, id, slot, ...)
        """
        job = self._job
        names = ("id", *EVENT_COLUMNS, "last_error")
        arrays = [_bind_array(f"all_{name}", job.c[name]) for name in names]
        rows = sa.func.unnest(_bind_array("all_owners", job.c.handler), *arrays)
        events = rows.table_valued("owners", *names).render_derived("events")
        owner = sa.func.unnest(sa.func.string_to_array(events.c.owners, " "))
        jobs = sa.select(owner, self._database.now(), *events.c[names])
        return job.insert().from_select(["handler", "created_at", *names], jobs)

    def _select_jobs(self) -> sa.Select[*tuple[Any, ...]]:
        """Select the first fields of `Job`."""
        job = self._job
        size = sa.func.length(job.c.frame)
        event = sa.case((size <= _SMALL_EVENT_BYTES, job.c.frame))
        columns = job.c.id, job.c.slot, job.c.event_key, size, job.c.attempts, job.c.crashes, event
        return sa.select(*columns, job.c.due_at)

    def _select_head(self, suffix: str) -> sa.Select[*tuple[Any, ...]]:
        """Select the first jobs, after their owner and the time. No backlog slows it down."""
        job = self._job
        head = sa.select(job.c.handler, self._database.now(), *self._select_jobs().selected_columns)
        own = job.c.handler == sa.bindparam(f"owner{suffix}")
        return head.where(own).order_by(job.c.id).limit(HEAD_ROWS)

    def _select_load(self, suffix: str = "") -> sa.Select[*tuple[Any, ...]]:
        return sa.select(*self._job.c["handler", "id", "frame"]).where(self._is_chosen(suffix))

    def _is_chosen(self, suffix: str = "") -> sa.ColumnElement[bool]:
        """Match the jobs ``ids`` of ``owner``, which are between ``first`` and ``last``."""
        job = self._job
        own = job.c.handler == sa.bindparam(f"owner{suffix}")
        # PostgreSQL may apply a list of ids only after reading all jobs in the index range.
        in_range = job.c.id.between(sa.bindparam(f"first{suffix}"), sa.bindparam(f"last{suffix}"))
        return own & in_range & self._is_one_of(job.c.id, f"ids{suffix}")

    def _build_delete_unlocked(self) -> sa.Executable:
        """Delete the jobs that ``owners`` and ``ids`` name in pairs, and return those it deleted.

        A join could read the whole table, so each row is looked up, and deleted by its address.
        An update moves a row to an address that this statement cannot see. Such a row is left out
        of the result, like a locked one.
        """
        job = self._job
        arrays = _bind_array("owners", job.c.handler), _bind_array("ids", job.c.id)
        pairs = sa.func.unnest(*arrays).table_valued("owner", "id").render_derived("pairs")
        found = job.alias("found")
        address: sa.Select[Any] = (
            sa.select(sa.literal_column("found.ctid"))
            .where(found.c.handler == pairs.c.owner, found.c.id == pairs.c.id)
            .with_for_update(skip_locked=True)
            .correlate(pairs)
        )
        addresses = sa.select(address.scalar_subquery()).select_from(pairs).scalar_subquery()
        is_found = sa.column("ctid") == sa.any_(sa.func.array(addresses))
        return job.delete().where(is_found).returning(job.c.handler, job.c.id)

    def _build_next_retry(self) -> sa.Executable:
        """Select the time of the next retry, if any, and the current time."""
        due = self._job.c.due_at
        now = self._database.now()
        # For min(), PostgreSQL could read all the subscription's jobs through the primary key.
        first = sa.select(due).where(due > now).order_by(due).limit(1)
        by_due_at = first.where(self._own_failed).scalar_subquery()
        if self._is_postgres:
            return sa.select(by_due_at, now)
        # That index has all subscriptions' retries, so a short queue is cheaper to read whole.
        beyond_head = self._own_ids.order_by(self._job.c.id).offset(HEAD_ROWS).limit(1)
        is_short = beyond_head.scalar_subquery().is_(None)
        by_owner = first.where(self._own).scalar_subquery()
        return sa.select(sa.case((is_short, by_owner), else_=by_due_at), now)

    def _build_scan(self) -> sa.Executable:
        """Select the oldest jobs that can run at ``now``, or after an earlier job of the result."""
        job = self._job
        is_due = job.c.due_at.is_(None) | (job.c.due_at <= self._now)
        wanted = self._select_wanted(self._is_blocked(by_due_jobs=False))
        return wanted.where(self._own, is_due).order_by(job.c.id)

    def _build_retries(self) -> sa.Executable:
        """Select the failed jobs that have been due the longest, and at most one for each key."""
        due = self._job.c.due_at
        wanted = self._select_wanted(self._is_blocked(by_due_jobs=True))
        return wanted.where(self._own_failed, due <= self._now).order_by(due)

    def _select_wanted(self, is_blocked: sa.ColumnElement[bool]) -> sa.Select[*tuple[Any, ...]]:
        """Select ``limit`` unblocked jobs in ``slots``, outside ``skip`` and ``keys``."""
        job = self._job
        key = job.c.event_key
        return (
            self._select_jobs()
            .where(self._is_one_of(job.c.slot, "slots"), ~self._is_one_of(job.c.id, "skip"))
            .where(key.is_(None) | (~self._is_one_of(key, "keys") & ~is_blocked))
            .limit(self._limit)
        )

    def _build_listing(self) -> sa.Select[*tuple[Any, ...]]:
        """Select the arguments of `Cursor.add` for the jobs in ``slots`` that have not failed."""
        job = self._job
        return (
            sa.select(job.c.id, job.c.event_key, self._is_blocked(by_due_jobs=True))
            .where(self._own, self._is_one_of(job.c.slot, "slots"), job.c.due_at.is_(None))
            .order_by(job.c.id)
            .limit(self._limit)
        )

    def _build_pick(self) -> sa.Executable:
        """Select those of the jobs ``ids`` that have not failed, and are not blocked."""
        job = self._job
        is_free = job.c.event_key.is_(None) | ~self._is_blocked(by_due_jobs=True)
        jobs = self._select_jobs().where(self._own, job.c.due_at.is_(None), is_free)
        if not self._is_postgres:
            return jobs.where(self._is_one_of(job.c.id, "ids"))
        # They can be far apart, so this leaves no plan that reads the jobs between them.
        ids = sa.func.unnest(_bind_array("ids", job.c.id)).table_valued("id").render_derived("ids")
        one = jobs.where(job.c.id == ids.c.id).limit(1).lateral()
        return sa.select(one).select_from(ids.join(one, sa.true()))

    def _build_marks(self, newest: sa.Select[*tuple[Any, ...]]) -> sa.Executable:
        """Select the handler table's rows, each with the server and the ``newest`` job's id."""
        # After a failover, jobs that had ended can be back, and ids can be used again.
        server: sa.ColumnElement[Any] = sa.null()
        if self._is_postgres:
            server = sa.func.pg_postmaster_start_time()
        elif self._database.dialect == "mysql":
            server = sa.literal_column("@@server_id")
        columns = self._handler.c["id", "revision", "last_job", "newest_peer_at", "seen_at"]
        return sa.select(*columns, server, newest.scalar_subquery())

    def _is_blocked(self, *, by_due_jobs: bool) -> sa.ColumnElement[bool]:
        """Match the jobs whose key has a failed job that is not due at ``now``.

        With ``by_due_jobs``, an older failed job also counts if it is due.
        """
        job = self._job
        failed = job.alias("failed")
        blocks = failed.c.due_at > self._now
        if by_due_jobs:
            blocks |= failed.c.id < job.c.id
        blocks &= failed.c.handler == sa.bindparam("owner")
        # With statistics from before an outage, a join would compare every job with every failed
        # job. A filter's OR rules out a join, and IS TRUE every index except that on `failed_key`.
        return sa.exists().where(failed.c.failed_key == job.c.event_key, blocks.is_(sa.true()))

    def _is_one_of(self, column: sa.ColumnElement[Any], name: str) -> sa.ColumnElement[bool]:
        if self._is_postgres:
            return column == sa.any_(_bind_array(name, column))
        return column.in_(sa.bindparam(name, expanding=True))


def _bind_array(name: str, column: sa.ColumnElement[Any]) -> sa.ColumnElement[Any]:
    # asyncpg knows text[]. It would have to look up varchar[]; see `Session._inspect`.
    item_type = sa.Text() if isinstance(column.type, sa.String) else column.type
    return sa.cast(sa.bindparam(name), sa.ARRAY(item_type))
