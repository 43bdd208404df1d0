"""A worker's statements on the job table. Each is safe to repeat, also after a takeover."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import sqlalchemy as sa

from tidegate.events.outbox.handlers.registry import matching
from tidegate.events.outbox.row import escape_error
from tidegate.events.outbox.writer import EVENT_COLUMNS, build_row
from tidegate.events.sql.database import BackgroundDatabase, unit_of_work

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.sqlalchemy_writer import Writer
    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.base import Frame


class Job(msgspec.Struct):
    """An event for one subscription, while a worker holds it.

    Attributes:
        id: its place in the queue; the same for all subscriptions that get the event.
        crashes: how many consecutive calls are known to have started and never ended.
        state: a ``returned`` job stays in the table as it was read.
        delay: the seconds until a ``failed`` job is due.
        notice: tells subscribers of ``tidegate-dlq.TYPE`` about a ``dead`` job.
    """

    id: int
    slot: int
    key: bytes | None
    size: int
    attempts: int
    crashes: int
    state: Literal["queued", "running", "returned", "done", "failed", "dead"] = "queued"
    delay: float = 0.0
    error: str = ""
    notice: Frame | None = None


class JobStore:
    """The jobs of one subscription."""

    def __init__(
        self, database: BackgroundDatabase, tables: Tables, writer: Writer, handler_id: str
    ) -> None:
        self._database = database
        self._tables = tables
        self._writer = writer
        self._id = handler_id
        self._job = tables.job
        self._own = tables.job.c.handler == handler_id

    @unit_of_work
    async def scan(
        self, slots: Collection[int], skip: Collection[int], keys: Collection[bytes], limit: int
    ) -> tuple[list[Job], float]:
        """Return the oldest runnable jobs outside ``skip`` and ``keys``, without their payloads.

        The second result is the number of seconds until the next retry.
        """
        job = self._job
        failed = self._job.alias()
        clock = self._database.now()
        now = sa.bindparam("now", type_=job.c.due_at.type)  # SQLite's clock moves between rows
        key = job.c.event_key
        # A job that waits for its retry holds back the other jobs of its key.
        blocked = sa.exists().where(
            failed.c.handler == self._id, failed.c.failed_key == key, failed.c.due_at > now
        )
        size = sa.func.length(job.c.frame)
        query = (
            sa.select(job.c.id, job.c.slot, key, size, job.c.attempts, job.c.crashes)
            .where(self._own, job.c.slot.in_(slots), job.c.id.not_in(skip), ~blocked)
            .where(key.is_(None) | key.not_in(keys), job.c.due_at.is_(None) | (job.c.due_at <= now))
        )
        retry = sa.select(sa.func.min(job.c.due_at), clock).where(self._own, job.c.due_at > clock)
        async with self._database.connect() as connection:
            due, current = (await connection.execute(retry)).one()
            rows = await connection.execute(query.order_by(job.c.id).limit(limit), {"now": current})
            retry_delay = (due - current).total_seconds() if due else math.inf
            return [Job(*row) for row in rows], retry_delay

    @unit_of_work
    async def load(self, jobs: Sequence[Job]) -> dict[int, bytes]:
        """Return the encoded events of the jobs that still exist, by id."""
        query = sa.select(self._job.c.id, self._job.c.frame).where(self._among(jobs))
        async with self._database.connect() as connection:
            return {row.id: row.frame for row in await connection.execute(query)}

    @unit_of_work
    async def set_crashes(self, job: Job, crashes: int) -> None:
        """Store the count that the next owner finds if this process dies now."""
        async with self._database.begin() as connection:
            await connection.execute(self._update(job, crashes=crashes))

    @unit_of_work
    async def save(self, jobs: Sequence[Job]) -> None:
        """Store the outcomes of jobs in one transaction."""
        async with self._database.begin() as connection:
            for job in jobs:
                if job.state == "dead":
                    await self._dead_letter(connection, job)
                elif job.state == "returned":
                    await connection.execute(self._update(job, crashes=job.crashes))
                elif job.state == "failed":
                    retry = self._update(
                        job,
                        attempts=job.attempts,
                        crashes=job.crashes,
                        last_error=escape_error(job.error),
                        failed_key=job.key,
                        due_at=self._database.now(job.delay),
                    )
                    await connection.execute(retry)
            if finished := [job for job in jobs if job.state in ("done", "dead")]:
                await connection.execute(self._job.delete().where(self._among(finished)))

    async def _dead_letter(self, connection: AsyncConnection, job: Job) -> None:
        """Copy a job to the outbox as a dead row, and queue its notice if that has a handler."""
        query = sa.select(*self._job.c[EVENT_COLUMNS]).where(self._among([job]))
        row = (await connection.execute(query.with_for_update())).mappings().first()
        if row is None:
            return  # it was deleted, as by an earlier `save`
        await connection.execute(
            self._tables.outbox.insert().values(
                **row,
                status="dead",
                attempts=job.attempts,
                last_error=escape_error(job.error),
                delivered=self._id,
                created_at=self._database.now(),
            )
        )
        if job.notice is not None:
            handlers = (await connection.execute(sa.select(self._tables.handler))).all()
            if matching(handlers, row["targets"], job.notice.envelope.type):
                notice = build_row(job.notice, [row["targets"]])
                await connection.execute(self._writer.insert, [notice])

    def _among(self, jobs: Sequence[Job]) -> sa.ColumnElement[bool]:
        return self._own & self._job.c.id.in_([job.id for job in jobs])

    def _update(self, job: Job, **values: Any) -> sa.Update:
        return self._job.update().where(self._among([job])).values(values)
