"""The queries with which `OutboxAdmin` reports on jobs and subscriptions."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
import sqlalchemy as sa

if TYPE_CHECKING:
    from collections.abc import Mapping

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.sql.tables import Tables


class HandlerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A registered subscription.

    Attributes:
        state: ``active``, ``replaced`` or ``ended``. The jobs of the last two count as unclaimed.
        running: whether a live process has it.
    """

    id: str
    name: str
    group: str | None
    pattern: str
    state: str
    running: bool
    jobs: int


def has_job_status(tables: Tables, status: str) -> sa.ColumnElement[bool]:
    """Match the jobs that are ``queued`` or ``unclaimed``."""
    active = sa.select(tables.handler.c.id).where(tables.handler.c.state == "active")
    queued = tables.job.c.handler.in_(active)
    return queued if status == "queued" else ~queued


async def list_handlers(
    connection: AsyncConnection, tables: Tables, running: set[str], jobs: Mapping[Any, int]
) -> list[HandlerInfo]:
    """List the subscriptions, given the ids of the running ones and the job counts by id."""
    handler = tables.handler
    query = sa.select(handler).where(handler.c.target != "").order_by("name", "id")
    return [
        HandlerInfo(
            id=row.id,
            name=row.name,
            group=row.group_name,
            pattern=row.pattern,
            state=row.state,
            running=row.id in running,
            jobs=jobs.get(row.id, 0),
        )
        for row in await connection.execute(query)
    ]
