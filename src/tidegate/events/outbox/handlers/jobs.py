"""A worker's reads and writes of jobs. Each is safe to repeat, also after a takeover."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import sqlalchemy as sa

from tidegate.events.outbox.handlers.registry import matching
from tidegate.events.outbox.handlers.statements import HEAD_ROWS
from tidegate.events.outbox.row import escape_error
from tidegate.events.outbox.writer import EVENT_COLUMNS, build_row
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.handlers.statements import Statements
    from tidegate.events.outbox.sqlalchemy_writer import Writer
    from tidegate.events.sql.tables import Tables
    from tidegate.events.transports.base import Frame


class Job(msgspec.Struct):
    """An event for one subscription, while a worker holds it.

    Attributes:
        id: its place in the queue; the same for all subscriptions that get the event.
        crashes: how many consecutive calls are known to have started and never ended.
        event: the encoded event, if it is small enough to come with the scan.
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
    event: bytes | None
    state: Literal["queued", "running", "returned", "done", "failed", "dead"] = "queued"
    delay: float = 0.0
    error: str = ""
    notice: Frame | None = None


class JobStore:
    """The jobs of one subscription."""

    def __init__(
        self,
        database: OutboxDatabase,
        tables: Tables,
        writer: Writer,
        statements: Statements,
        handler_id: str,
    ) -> None:
        self._database = database
        self._tables = tables
        self._writer = writer
        self._id = handler_id
        self._job = tables.job
        self._statements = statements
        self._has_backlog = False  # the last scan found too many jobs for `_read_short_queue`

    @unit_of_work
    async def scan(
        self, slots: Collection[int], skip: Collection[int], keys: Collection[bytes], limit: int
    ) -> tuple[list[Job], float]:
        """Return the oldest runnable jobs outside ``skip`` and ``keys``.

        The second result is the number of seconds until the next retry.
        """
        if not self._has_backlog and (queue := await self._read_short_queue()) is not None:
            own = [job for job in queue if job.slot in slots]
            return [job for job in own if job.id not in skip and job.key not in keys], math.inf
        filters = {"slots": list(slots), "skip": list(skip), "keys": list(keys), "limit": limit}
        async with self._database.read_by_index() as fetch:
            ((due, now),) = await fetch(self._statements.next_retry, owner=self._id)
            rows = await fetch(self._statements.scan, owner=self._id, now=now, **filters)
        self._has_backlog = len(skip) + len(rows) >= HEAD_ROWS
        retry_delay = (due - now).total_seconds() if due else math.inf
        return [Job(*row) for row in rows], retry_delay

    async def _read_short_queue(self) -> list[Job] | None:
        """Return all jobs with one round trip, if they are few and none has failed."""
        rows = await self._database.fetch_on_listener(self._statements.head, owner=self._id)
        if rows is None or len(rows) == HEAD_ROWS or any(due for *_, due in rows):
            return None
        return [Job(*columns) for *columns, _due in rows]

    async def load(self, jobs: Sequence[Job]) -> dict[int, bytes]:
        """Return the encoded events by id. A job that was deleted since the scan may be missing."""
        events = {job.id: job.event for job in jobs if job.event is not None}
        if large := [job for job in jobs if job.event is None]:
            events.update(await self._database.fetch(self._statements.load, **self._bind(large)))
        return events

    @unit_of_work
    async def set_crashes(self, job: Job, crashes: int) -> None:
        """Store the count that the next owner finds if this process dies now."""
        async with self._database.begin() as connection:
            await connection.execute(self._update(job, crashes=crashes))

    @unit_of_work
    async def save(self, jobs: Sequence[Job]) -> None:
        """Store the outcomes of jobs in one transaction."""
        if self._database.shared is not None and all(job.state == "done" for job in jobs):
            await self._database.fetch(self._statements.delete, **self._bind(jobs))
            return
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
                await connection.execute(self._statements.delete, self._bind(finished))

    async def _dead_letter(self, connection: AsyncConnection, job: Job) -> None:
        """Copy a job to the outbox as a dead row, and queue its notice if that has a handler."""
        query = sa.select(*self._job.c[EVENT_COLUMNS]).where(self._match(job))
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

    def _bind(self, jobs: Sequence[Job]) -> dict[str, Any]:
        """Return the parameters of the statements ``load`` and ``delete``."""
        ids = [job.id for job in jobs]
        return {"owner": self._id, "ids": ids, "first": min(ids), "last": max(ids)}

    def _match(self, job: Job) -> sa.ColumnElement[bool]:
        return (self._job.c.handler == self._id) & (self._job.c.id == job.id)

    def _update(self, job: Job, **values: Any) -> sa.Update:
        return self._job.update().where(self._match(job)).values(values)
