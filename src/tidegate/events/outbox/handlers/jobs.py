"""A worker's reads and writes of jobs. Each is safe to repeat, also after a takeover."""

from __future__ import annotations

import math
from datetime import timedelta
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate.events.outbox.handlers.long_queue import LongQueue
from tidegate.events.outbox.handlers.owners import matching
from tidegate.events.outbox.handlers.row import Job
from tidegate.events.outbox.handlers.shared_jobs import bind_ids
from tidegate.events.outbox.handlers.statements import HEAD_ROWS
from tidegate.events.outbox.row import escape_error
from tidegate.events.outbox.writer import EVENT_COLUMNS, SLOTS, build_row
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.handlers.owners import Identity
    from tidegate.events.outbox.handlers.shared_jobs import Head, SharedJobs
    from tidegate.events.outbox.sqlalchemy_writer import Writer
    from tidegate.events.sql.tables import Tables


_MAX_DELAY: Final = 100 * 365 * 86400.0  # a `datetime` ends in the year 9999
# Larger deletes and loads are worth a statement of their own, and would delay a shared one.
_MAX_SHARED_JOBS: Final = 32
_MAX_SHARED_BYTES: Final = 256 * 1024


class JobStore:
    """The jobs of one subscription."""

    def __init__(
        self,
        database: OutboxDatabase,
        tables: Tables,
        writer: Writer,
        shared: SharedJobs,
        identity: Identity,
    ) -> None:
        self._database = database
        self._tables = tables
        self._writer = writer
        self._id = identity.id
        self._statements = shared.statements
        self._shared = shared
        self._long_queue = LongQueue(shared.statements, identity)
        self._has_backlog = False  # the last scan found more jobs than a head has
        self._read_to_end = False  # the last scan found fewer jobs than it asked for

    def rewind(self) -> None:
        """Forget what was read, because another process may have run some of the jobs."""
        self._long_queue.rewind()

    @unit_of_work
    async def scan(
        self, slots: Collection[int], skip: Collection[int], keys: Collection[bytes], limit: int
    ) -> tuple[list[Job], float]:
        """Return the oldest runnable jobs outside ``skip`` and ``keys``.

        The second result is the number of seconds until more jobs may be runnable. More may also
        follow when the outcome of a retry has been stored.
        """
        if not self._has_backlog:
            head = await self._shared.read_head(self._id)
            if len(head.jobs) < HEAD_ROWS:
                return _scan_short_queue(head, slots, skip, keys)
        filters: dict[str, Any]
        filters = {"slots": sorted(slots), "skip": list(skip), "keys": list(keys), "limit": limit}
        async with self._database.read_by_index() as fetch:
            ((due, now),) = await fetch(self._statements.next_retry, owner=self._id)
            delay = (due - now).total_seconds() if due else math.inf
            jobs = None
            if due or keys or self._may_pass_others(slots):
                jobs = await self._long_queue.read(fetch, now, **filters)
            if jobs is None:
                rows = await fetch(self._statements.scan, owner=self._id, now=now, **filters)
                jobs = [Job(*row) for row in rows]
            else:
                delay = min(delay, self._long_queue.seconds_left)
        self._has_backlog = len(skip) + len(jobs) >= HEAD_ROWS
        self._read_to_end = len(jobs) < limit
        return jobs, delay

    def _may_pass_others(self, slots: Collection[int]) -> bool:
        """Return whether a scan may pass many jobs that wait for another worker."""
        return len(slots) < SLOTS and (self._read_to_end or self._long_queue.is_in_use)

    async def load(self, jobs: Sequence[Job]) -> dict[int, bytes]:
        """Return the encoded events by id. A job that was deleted since the scan may be missing."""
        events = {job.id: job.event for job in jobs if job.event is not None}
        if large := [job for job in jobs if job.event is None]:
            events |= await self._database.run(self._load_large(large))
        return events

    async def _load_large(self, jobs: Sequence[Job]) -> dict[int, bytes]:
        if sum(job.size for job in jobs) <= _MAX_SHARED_BYTES:
            return await self._shared.load(self._id, [job.id for job in jobs])
        rows = await self._database.fetch(self._statements.load, **self._bind(jobs))
        return {job_id: event for _owner, job_id, event in rows}

    @unit_of_work
    async def set_crashes(self, job: Job, crashes: int) -> None:
        """Store the count that the next owner finds if this process dies now."""
        async with self._database.begin() as connection:
            await connection.execute(self._statements.update, self._bind_update(job, crashes))

    @unit_of_work
    async def save(self, jobs: Sequence[Job]) -> None:
        """Store the outcomes of jobs."""
        if all(job.state == "done" for job in jobs):
            await self._delete(jobs)
        else:
            async with self._database.begin() as connection:
                await self._write(connection, jobs)
        self._long_queue.settle(jobs)

    async def _delete(self, jobs: Sequence[Job]) -> None:
        ids = [job.id for job in jobs]
        if len(ids) <= _MAX_SHARED_JOBS and await self._shared.try_delete(self._id, ids):
            return
        if self._database.shared is not None:
            await self._database.fetch(self._statements.delete, **self._bind(jobs))
        else:
            async with self._database.begin() as connection:
                await connection.execute(self._statements.delete, self._bind(jobs))

    async def _write(self, connection: AsyncConnection, jobs: Sequence[Job]) -> None:
        if dead := [job for job in jobs if job.state == "dead"]:
            await self._add_dead_letters(connection, dead)
        if returned := [job for job in jobs if job.state == "returned"]:
            rows = [self._bind_update(job, job.crashes) for job in returned]
            await connection.execute(self._statements.update, rows)
        if failed := [job for job in jobs if job.state == "failed"]:
            await self._schedule_retries(connection, failed)
        if finished := [job for job in jobs if job.state in ("done", "dead")]:
            await connection.execute(self._statements.delete, self._bind(finished))

    async def _schedule_retries(self, connection: AsyncConnection, jobs: Sequence[Job]) -> None:
        now = (await connection.execute(self._statements.now)).scalar_one()
        rows = [
            self._bind_update(
                job,
                job.crashes,
                attempts=job.attempts,
                last_error=escape_error(job.error),
                failed_key=job.key,
                due_at=now + timedelta(seconds=min(job.delay, _MAX_DELAY)),
            )
            for job in jobs
        ]
        await connection.execute(self._statements.update, rows)

    async def _add_dead_letters(self, connection: AsyncConnection, jobs: Sequence[Job]) -> None:
        """Copy jobs to the outbox as dead rows, and queue those notices that have a handler."""
        stored = await connection.execute(self._statements.load_events, self._bind(jobs))
        events = {job_id: dict(zip(EVENT_COLUMNS, event, strict=True)) for job_id, *event in stored}
        jobs = [job for job in jobs if job.id in events]  # an earlier `save` may have deleted some
        if not jobs:
            return
        handlers = (await connection.execute(sa.select(self._tables.handler))).all()
        letters = []
        notices = []
        for job in jobs:
            event = events[job.id]
            letters.append(
                {**event, "attempts": job.attempts, "last_error": escape_error(job.error)}
            )
            target = event["targets"]
            if job.notice is not None and matching(handlers, target, job.notice.envelope.type):
                notices.append(build_row(job.notice, [target]))
        shared = {"status": "dead", "delivered": self._id, "created_at": self._database.now()}
        await connection.execute(self._tables.outbox.insert().values(shared), letters)
        if notices:
            await connection.execute(self._writer.insert, notices)

    def _bind(self, jobs: Sequence[Job]) -> dict[str, Any]:
        """Return the parameters of the statements ``load``, ``load_events`` and ``delete``."""
        return bind_ids(self._id, [job.id for job in jobs])

    def _bind_update(self, job: Job, crashes: int, **columns: Any) -> dict[str, Any]:
        return {"owner": self._id, "job_id": job.id, "crashes": crashes, **columns}


def _scan_short_queue(
    head: Head, slots: Collection[int], skip: Collection[int], keys: Collection[bytes]
) -> tuple[list[Job], float]:
    """Do what `JobStore.scan` does, for a subscription whose head has all its jobs."""
    own = [job for job in head.jobs if job.slot in slots]
    delays: dict[int, float] = {}  # by id, for the failed jobs that are not due
    blocked_keys = set(keys)
    for job in own:
        if job.due_at and head.now and job.due_at > head.now:
            delays[job.id] = (job.due_at - head.now).total_seconds()
            if job.key is not None:
                blocked_keys.add(job.key)
    left_out = {*skip, *delays}
    runnable = [job for job in own if job.id not in left_out and job.key not in blocked_keys]
    return runnable, min(delays.values(), default=math.inf)
