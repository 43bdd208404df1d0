"""Turns a relay's batch into jobs, in the transaction that completes its rows."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple, Self
from uuid import uuid4

from tidegate.events.outbox.database import bind_fetch
from tidegate.events.outbox.handlers.owners import Identity, find_owners, find_skipped
from tidegate.events.outbox.handlers.skipped import build_note
from tidegate.events.outbox.writer import EVENT_COLUMNS, build_row

if TYPE_CHECKING:
    from collections.abc import Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.database import Fetch
    from tidegate.events.outbox.handlers.registry import Locked, Registry
    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.base import Frame


_MAX_PAYLOAD: Final = 7999  # PostgreSQL's limit for a notification


class NewJobs(NamedTuple):
    """Which subscriptions got jobs, and their new revision. Without owners, any may have."""

    table_id: str = ""
    revision: str = ""
    owners: Sequence[str] = ()

    def encode(self) -> str:
        """Return the payload of a notification."""
        payload = " ".join([self.table_id, self.revision, *self.owners])
        return payload if len(payload) <= _MAX_PAYLOAD else ""

    @classmethod
    def decode(cls, payload: str) -> Self:
        """Reverse `encode`."""
        table_id, _, rest = payload.partition(" ")
        revision, _, owners = rest.partition(" ")
        return cls(table_id, revision, owners.split())


class JobBatch:
    """The `Effect` of a batch for in-process handlers. It may be called in another thread.

    Attributes:
        unregistered: this process's subscriptions that the database may lack.
        added: what to tell the workers after the commit.
        unclaimed: the event types that no subscription has matched.
    """

    def __init__(
        self,
        registry: Registry,
        target: str,
        events: Sequence[tuple[Row, Frame]],
        unregistered: set[Identity],
    ) -> None:
        self.target = target
        self.unregistered = unregistered
        self.added = NewJobs()
        self.unclaimed: set[str] = set()
        self._registry = registry
        self._events = events

    async def __call__(self, connection: AsyncConnection) -> None:
        """Register the new subscriptions, and add the jobs."""
        statements = self._registry.statements
        if new := self.unregistered.copy():
            await self._registry.register_in(connection, new)
        locked = await self._registry.lock(bind_fetch(connection))
        owners = self._assign(locked)
        events = self._build_columns(locked, owners)
        jobs = [
            columns | {"handler": owner, "created_at": locked.now}
            for columns, event_owners in zip(events, owners, strict=True)
            for owner in event_owners
        ]
        await connection.execute(statements.insert, jobs)
        await connection.execute(statements.advance, self._bind_advance(locked))

    async def insert_arrays(self, fetch: Fetch) -> None:
        """On PostgreSQL, add the jobs with prepared statements. This registers no subscription."""
        locked = await self._registry.lock(fetch)
        owners = self._assign(locked)
        events = self._build_columns(locked, owners)
        arrays = {f"all_{name}": [event[name] for event in events] for name in events[0]}
        arrays["all_owners"] = [" ".join(event_owners) for event_owners in owners]
        statement = self._registry.statements.insert_and_advance
        await fetch(statement, **arrays, **self._bind_advance(locked))

    def _assign(self, locked: Locked) -> list[list[str]]:
        """Return the owners of each event's jobs, and set `added` and `unclaimed`."""
        owners = find_owners(locked.handlers, self.target, self._events)
        for index, (_row, frame) in enumerate(self._events):
            if not owners[index]:
                # A subscription may register later, so the job is kept for `Registry.adopt`.
                self.unclaimed.add(frame.envelope.type)
                owners[index] = [Identity(self.target).id]
        self.added = NewJobs(self._registry.table_id, uuid4().hex, list(set().union(*owners)))
        return owners

    def _build_columns(self, locked: Locked, owners: list[list[str]]) -> list[dict[str, Any]]:
        """Return, for each event, the columns that its jobs share."""
        skipped = find_skipped(locked.handlers, self.target, self._events, owners)
        events = []
        for index, (_row, frame) in enumerate(self._events):
            columns = build_row(frame, [self.target])  # middleware may have changed the event
            job = {"id": locked.last_job + 1 + index, "last_error": build_note(skipped[index])}
            events.append({name: columns[name] for name in EVENT_COLUMNS} | job)
        return events

    def _bind_advance(self, locked: Locked) -> dict[str, Any]:
        last = locked.last_job + len(self._events)
        return {"last": last, "changed": self.added.owners, "new_revision": self.added.revision}
