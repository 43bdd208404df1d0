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
    from datetime import datetime

    from tidegate.backends.sql.database import Database
    from tidegate.events.sql.tables import Tables


HEAD_ROWS: Final = 32
_SMALL_EVENT_BYTES: Final = 4096
"""A scan includes the events up to this size. Larger events are loaded if the worker has room."""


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
        self.head = self._build_head()
        self.next_retry = self._build_next_retry()
        self.scan = self._build_scan()
        self.update = job.update().where(self._own, job.c.id == sa.bindparam("job_id"))
        # PostgreSQL may apply a list of ids only after reading all jobs in the index range.
        in_range = job.c.id.between(sa.bindparam("first"), sa.bindparam("last"))
        chosen = self._own & in_range & self._is_one_of(job.c.id, "ids")
        self.load = sa.select(job.c.id, job.c.frame).where(chosen)
        self.load_events = sa.select(*job.c[("id", *EVENT_COLUMNS)]).where(chosen).with_for_update()
        self.delete = job.delete().where(chosen)

        # `LongQueue` passes the jobs that wait.
        offset = sa.bindparam("offset", type_=sa.Integer)
        self.job_at = self._own_ids.order_by(job.c.id).offset(offset).limit(1)
        self.marks = self._build_marks(self._own_ids.order_by(job.c.id.desc()).limit(1))
        in_page = (job.c.id > sa.bindparam("after")) & (job.c.id <= sa.bindparam("end"))
        self.types = sa.select(job.c.event_type).where(self._own, in_page).distinct()
        self.listing = self._build_listing().where(in_page)
        self.retries = self._build_retries()
        self.pick = self._build_pick()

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

    def _build_head(self) -> sa.Executable:
        """Select the first jobs. With no filter, no backlog slows it down."""
        return self._select_jobs().where(self._own).order_by(self._job.c.id).limit(HEAD_ROWS)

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
