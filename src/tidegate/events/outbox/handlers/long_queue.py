"""Finds the runnable jobs behind many jobs that wait for a retry, a slow key or another worker.

A plain scan would pass all of those each time. Here, a `Cursor` lists them once, and retries are
found by their due time. The cursor only proposes jobs: the statement that reads them checks them
again. So the one danger is a job that the cursor lacks, or wrongly takes for blocked.

Relays commit jobs in the order of their ids, so a publish adds none behind a cursor. But copies
keep their ids, and not every process stamps the lock row when it makes them:

- An inheritance changes the predecessor's row in the transaction of each copy. `_Marks` has those
  rows. They are read last, so a cursor is discarded before any job that is newer than a copy runs.
- An adoption leaves no such trace. So no cursor passes an unclaimed job that could be adopted.
- This release also stamps the lock row with every copy, which covers a hand-over and a takeover.

Only the owner of a slot ends its jobs, and a worker rewinds whenever its slots change. A former
owner or an operator may still delete the failed job that blocks a key. So a cursor that has been
reused is replaced some time later, even if no more events arrive.

In every case of doubt, the caller falls back to the plain scan.
"""

from __future__ import annotations

import math
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.events.model.patterns import Pattern
from tidegate.events.outbox.handlers.cursor import Cursor
from tidegate.events.outbox.handlers.owners import Identity
from tidegate.events.outbox.handlers.registry import LOCK
from tidegate.events.outbox.handlers.row import Job

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence
    from datetime import datetime

    from tidegate.events.outbox.database import Fetch
    from tidegate.events.outbox.handlers.statements import Statements


_MIN_JOBS: Final = 256
"""Up to this many jobs, the plain scan is cheaper than a cursor's statements."""

_PAGE: Final = 2000
_MAX_BYTES: Final = 8 * 1024 * 1024
_MIN_LIFETIME: Final = 5.0
_RELISTING_SHARE: Final = 0.01
"""The most of a worker's time that it spends on replacing expired cursors."""


class _Marks(NamedTuple):
    """What shows whether jobs may have appeared behind a cursor."""

    copies: set[tuple[Any, ...]]  # changes with each inheritance, hand-over and database server
    revision: str | None  # the subscription's
    last_job: int  # of all subscriptions
    newest: int  # the subscription's newest job; all jobs up to it have committed

    def continues(self, earlier: _Marks) -> bool:
        """Return whether publishes explain the difference. A restored database fails this too."""
        if self.copies != earlier.copies or self.last_job < earlier.last_job:
            return False
        return self.revision == earlier.revision or self.last_job > earlier.last_job


class _Listing:
    """A cursor, and the conditions under which it is valid."""

    def __init__(self, slots: Collection[int], marks: _Marks) -> None:
        self.cursor: Cursor | None = Cursor()  # None after `give_up`
        self.slots = slots
        self.marks = marks  # the latest
        self.end = 0  # no job up to this id can be adopted, so the cursor may go this far
        self.first_end = marks.newest  # a replacement would have to list these jobs again
        self.lifetime = _MIN_LIFETIME  # grows with the time that listing them has taken
        self.expires_at = math.inf  # until `start_lifetime`

    def start_lifetime(self) -> None:
        self.expires_at = min(self.expires_at, monotonic() + self.lifetime)

    def give_up(self) -> None:
        """Leave all reads to the plain scan until this expires."""
        self.cursor = None
        self.start_lifetime()


class LongQueue:
    """Reads one subscription's jobs through a cursor."""

    def __init__(self, statements: Statements, identity: Identity) -> None:
        self._statements = statements
        self._identity = identity
        self._id = identity.id
        self._listing: _Listing | None = None

    @property
    def is_in_use(self) -> bool:
        """Whether the last `read` found a long queue."""
        return self._listing is not None

    @property
    def seconds_left(self) -> float:
        """The time until the result of the last `read` has to be checked by another read."""
        return 0.0 if self._listing is None else self._listing.expires_at - monotonic()

    def rewind(self) -> None:
        """Forget the cursor. Any thread may call this."""
        self._listing = None

    def settle(self, jobs: Sequence[Job]) -> None:
        """See `Cursor.settle`."""
        listing = self._listing
        if listing is not None and listing.cursor is not None:
            listing.cursor.settle(jobs)

    async def read(
        self,
        fetch: Fetch,
        now: datetime,
        *,
        slots: Collection[int],
        skip: Collection[int],
        keys: Collection[bytes],
        limit: int,
    ) -> list[Job] | None:
        """Return the oldest runnable jobs, or ``None`` if the plain scan has to find them.

        The jobs behind a retry follow once its outcome has been stored.
        """
        listing = await self._find_listing(fetch, slots)
        if listing is None or (cursor := listing.cursor) is None:
            return None

        # Retries come first. If a failed job is deleted meanwhile, its key is then listed as free.
        retries = []
        # Each retry can free another key, and each free key makes `choose` slower.
        if cursor.free_keys < len(skip) + limit + 2 * _PAGE:
            filters = {"slots": list(slots), "skip": list(skip), "keys": list(keys), "limit": limit}
            rows = await fetch(self._statements.retries, owner=self._id, now=now, **filters)
            retries = [Job(*row) for row in rows]

        ids = cursor.choose(retries, skip, keys, limit)
        while len(ids) < limit and cursor.after < listing.marks.newest:
            if not await self._list_more(fetch, now, listing, cursor):
                listing.give_up()
                return None
            ids = cursor.choose(retries, skip, keys, limit)
        rows = await fetch(self._statements.pick, owner=self._id, now=now, ids=ids) if ids else []

        if len(rows) < len(ids) or (await self._read_marks(fetch)).copies != listing.marks.copies:
            self.rewind()
            return None
        # A retry beyond the cursor may have an older job of its key that is not listed yet.
        jobs = [retry for retry in retries if retry.id <= cursor.after]
        jobs += [Job(*row) for row in rows]
        return sorted(jobs, key=attrgetter("id"))[:limit]

    async def _find_listing(self, fetch: Fetch, slots: Collection[int]) -> _Listing | None:
        """Return the current listing if it is valid, or else a new one if the queue is long."""
        listing = self._listing
        if listing is not None and listing.slots == slots and monotonic() < listing.expires_at:
            if listing.cursor is None:
                return None
            marks = await self._read_marks(fetch)
            if marks.continues(listing.marks):
                listing.marks = marks
                listing.start_lifetime()
                return listing
        self.rewind()
        if not await fetch(self._statements.job_at, owner=self._id, offset=_MIN_JOBS):
            return None
        listing = self._listing = _Listing(slots, await self._read_marks(fetch))
        return listing

    async def _list_more(
        self, fetch: Fetch, now: datetime, listing: _Listing, cursor: Cursor
    ) -> bool:
        """Advance a cursor by a page. Return false if it cannot be used any further."""
        started = monotonic()
        is_first_pass = cursor.after < listing.first_end
        if cursor.after == listing.end:
            if await self._may_adopt(fetch, listing.end, listing.marks.newest):
                return False
            listing.end = listing.marks.newest
        page = {"after": cursor.after, "end": listing.end, "limit": _PAGE}
        slots = list(listing.slots)
        rows = await fetch(self._statements.listing, owner=self._id, now=now, slots=slots, **page)
        for job_id, key, is_blocked in rows:
            cursor.add(job_id, key, is_blocked=is_blocked)
            if cursor.size > _MAX_BYTES:
                return False
        if len(rows) < _PAGE:
            cursor.after = listing.end
        if is_first_pass:
            listing.lifetime += (monotonic() - started) / _RELISTING_SHARE
        return True

    async def _may_adopt(self, fetch: Fetch, after: int, end: int) -> bool:
        """Return whether the subscription matches an unclaimed job in a range of ids."""
        unclaimed = Identity(self._identity.target).id
        rows = await fetch(self._statements.types, owner=unclaimed, after=after, end=end)
        pattern = Pattern(self._identity.pattern)
        return any(pattern.matches(event_type) for (event_type,) in rows)

    async def _read_marks(self, fetch: Fetch) -> _Marks:
        copies: set[tuple[Any, ...]] = set()
        revision = None
        last_of_all = 0
        newest = 0
        for row in await fetch(self._statements.marks, owner=self._id):
            handler_id, own_revision, last_job, newest_peer_at, seen_at, server, newest = row
            if handler_id == LOCK.id:
                last_of_all = last_job
                copies.add((seen_at, server))
            else:
                # An inheritance raises `last_job`, and finally resets it and raises the time.
                copies.add((handler_id, last_job, newest_peer_at))
            if handler_id == self._id:
                revision = own_revision
        return _Marks(copies, revision, last_of_all, newest or 0)
