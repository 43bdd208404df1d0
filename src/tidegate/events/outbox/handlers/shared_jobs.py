"""The small reads and deletes that the workers of all subscriptions make together.

A relay's batch can wake many workers, each for a job or two. With a statement for each worker, an
event would cost more the more handlers the application has.
"""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.events.outbox.handlers.rounds import Rounds
from tidegate.events.outbox.handlers.row import Job

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.handlers.statements import Statements


# SQLAlchemy cannot force an index in a DELETE. A scan of a small table would wait for other rows.
_MYSQL_JOBS: Final = "FROM tidegate_outbox_job FORCE INDEX (PRIMARY) WHERE {}"


class JobId(NamedTuple):
    """A job's primary key."""

    owner: str
    id: int


class Head(NamedTuple):
    """A subscription's first jobs in order, and the database's time if there are any."""

    jobs: list[Job]
    now: datetime | None


class SharedJobs:
    """One for all subscriptions of a bus. Call it inside `BackgroundDatabase.run`."""

    def __init__(self, database: OutboxDatabase, statements: Statements) -> None:
        self._database = database
        self.statements = statements
        self._heads = Rounds(self._read_heads)
        self._loads = Rounds(self._load)
        self._deletes = Rounds(self._delete)

    async def read_head(self, owner: str) -> Head:
        """Return up to `HEAD_ROWS` jobs of a subscription."""
        heads = await self._heads.join(owner)
        rows = sorted(heads.get(owner, ()), key=lambda row: row[2])
        return Head([Job(*row[2:]) for row in rows], rows[0][1] if rows else None)

    async def load(self, owner: str, ids: Sequence[int]) -> dict[int, bytes]:
        """Return the encoded events by id."""
        events = await self._loads.join(bind_ids(owner, ids))
        return events.get(owner, {})

    async def try_delete(self, owner: str, ids: Sequence[int]) -> bool:
        """Delete jobs. If this returns false, some may remain, and the caller has to delete them.

        It skips the rows that another transaction has locked or has just changed. Otherwise one
        subscription's row would hold up the others.
        """
        jobs = [JobId(owner, job_id) for job_id in ids]
        deleted = await self._deletes.join(jobs)
        return deleted.issuperset(jobs)

    async def _read_heads(self, owners: list[str]) -> dict[str, list[Any]]:
        # A bus can have two workers of one subscription while the unsubscribed one finishes.
        statement, values = self.statements.bind_heads(set(owners))
        rows = await self._database.fetch_on_listener(statement, **values)
        if rows is None:
            async with self._database.read_by_index() as fetch:
                rows = await fetch(statement, **values)
        heads = defaultdict(list)
        for row in rows:
            heads[row[0]].append(row)
        return heads

    async def _load(self, requests: list[dict[str, Any]]) -> dict[str, dict[int, bytes]]:
        statement, values = self.statements.bind_loads(requests)
        events: dict[str, dict[int, bytes]] = defaultdict(dict)
        for owner, job_id, event in await self._database.fetch(statement, **values):
            events[owner][job_id] = event
        return events

    async def _delete(self, requests: list[list[JobId]]) -> set[JobId]:
        jobs = [job for request in requests for job in request]
        if self._database.dialect == "postgresql":
            return await self._delete_on_postgres(jobs)
        async with self._database.begin() as connection:
            if self._database.dialect == "mysql":
                return await _delete_on_mysql(connection, jobs)
            rows = [{"owner": job.owner, "job_id": job.id} for job in jobs]
            await connection.execute(self.statements.delete_one, rows)
        return set(jobs)  # SQLite has no row locks

    async def _delete_on_postgres(self, jobs: Sequence[JobId]) -> set[JobId]:
        statement = self.statements.delete_unlocked
        values: dict[str, Any] = {
            "owners": [job.owner for job in jobs],
            "ids": [job.id for job in jobs],
        }
        return {JobId(*row) for row in await self._database.fetch(statement, **values)}


def bind_ids(owner: str, ids: Sequence[int]) -> dict[str, Any]:
    """Return the parameters that select some jobs of one subscription."""
    return {"owner": owner, "ids": list(ids), "first": min(ids), "last": max(ids)}


async def _delete_on_mysql(connection: AsyncConnection, jobs: Collection[JobId]) -> set[JobId]:
    source, values = _select_on_mysql(jobs)
    lock = f"SELECT handler, id {source} FOR UPDATE SKIP LOCKED"
    locked = set(map(JobId._make, await connection.exec_driver_sql(lock, values)))
    if locked:
        source, values = _select_on_mysql(locked)
        await connection.exec_driver_sql(f"DELETE tidegate_outbox_job {source}", values)
    return locked


def _select_on_mysql(jobs: Collection[JobId]) -> tuple[str, tuple[str | int, ...]]:
    """Return the FROM and WHERE clauses for jobs, and their parameters."""
    condition = " OR ".join(["(handler = %s AND id = %s)"] * len(jobs))
    return _MYSQL_JOBS.format(condition), tuple(value for job in jobs for value in job)
