"""Keeps later rows behind a failed row that shares their key or one of their channels."""

from __future__ import annotations

import heapq
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.events.outbox.relay.sender import Item, order_keys
from tidegate.events.outbox.relay.store import CHUNK

if TYPE_CHECKING:
    from tidegate.events.outbox.relay.store import OutboxStore
    from tidegate.events.outbox.row import Row


_MAX_HELD: Final = 100_000
_MAX_DUE: Final = 10_000
_SCAN_INTERVAL: Final = 0.25


class Holds:
    """A cache of what a lane's failed and blocked rows hold back. The table is authoritative."""

    def __init__(self, store: OutboxStore, *, by_channel: bool) -> None:
        self._store = store
        self._by_channel = by_channel
        self._first: dict[int, int] = {}  # the first row set aside, by the hash of an order key
        self._failed: set[int] = set()  # the ids of rows that wait for a retry
        self._due: list[int] = []  # those whose time had come at the last scan, the oldest first
        self._loaded = False  # set by the first scan, which also reads the blocked rows
        self._scan_at = 0.0  # no scan starts earlier, which limits scans to a fifth of the time

    @property
    def full(self) -> bool:
        """Whether so much is held that the lane has to wait for retries."""
        return max(len(self._first), len(self._failed)) >= _MAX_HELD

    @property
    def waiting(self) -> bool:
        """Whether any row waits for a retry."""
        return bool(self._failed)

    def add_failed(self, row: Row) -> None:
        """Hold the rows behind one that has failed."""
        self._failed.add(row.id)
        self._hold(row)

    def blocks(self, row: Row) -> bool:
        """Return whether a row has to wait. If so, the rows behind it have to as well."""
        if not self._first:
            return False
        if not any(self._first.get(key, row.id) < row.id for key in self._keys(row)):
            return False  # no earlier row with one of its keys or channels is set aside
        self._hold(row)
        return True

    async def take_due(self, limit: int) -> list[Row]:
        """Return failed rows whose retry is due, after releasing rows that are no longer held."""
        started = monotonic()
        if (self._failed or not self._loaded) and started >= self._scan_at:
            before = self._failed
            await self._scan(rebuild=not self._loaded)
            if before - self._failed:
                # A row has stopped failing, so the rows behind it may be free.
                await self._scan(rebuild=True)
            self._loaded = True
            self._scan_at = started + _SCAN_INTERVAL + 4 * (monotonic() - started)
        ids = self._due[:limit]
        self._due = self._due[limit:]
        return await self._store.read_failed(ids) if ids else []

    async def _scan(self, *, rebuild: bool) -> None:
        """Reload the failed rows. With ``rebuild``, also work out again which rows they block."""
        store = self._store
        after = 0
        due: list[tuple[float, int]] = []  # the time of the retry, and the row's id
        self._failed = set()
        if rebuild:
            self._first = {}
        while True:
            rows, now = await store.read_aside(after, blocked=rebuild)
            changed = []
            for row in rows:
                state = row.states()[store.target]
                if state.status != "failed":
                    if not self.blocks(row):
                        changed.append(self._with_status(row, "pending"))
                elif rebuild and self.blocks(row):
                    # A failed row can be held too: before an upgrade, each key had its own retries.
                    changed.append(self._with_status(row, "blocked"))
                else:
                    self.add_failed(row)
                    if state.due <= now:
                        due.append((state.due, row.id))
            if changed:
                await store.record(changed)
            due = heapq.nsmallest(_MAX_DUE, due)
            if len(rows) < CHUNK:
                break
            after = rows[-1].id
        self._due = [row_id for _, row_id in due]

    def _with_status(self, row: Row, status: str) -> Item:
        item = Item.load(row, self._store.target)
        item.status = status
        return item

    def _hold(self, row: Row) -> None:
        for key in self._keys(row):
            self._first[key] = min(self._first.get(key, row.id), row.id)

    def _keys(self, row: Row) -> list[int]:
        return [hash(key) for key in order_keys(row, by_channel=self._by_channel)]
