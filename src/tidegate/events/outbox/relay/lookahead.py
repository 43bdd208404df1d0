"""Lets the rows of quiet channels overtake the backlog of busy ones."""

from __future__ import annotations

import math
from collections import Counter
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate.events.outbox.relay.sender import order_keys
from tidegate.events.outbox.relay.sizing import is_full

if TYPE_CHECKING:
    from collections.abc import Hashable

    from tidegate.events.outbox.relay.store import OutboxStore
    from tidegate.events.outbox.row import Row

_BUSY_SHARE: Final = 0.1
"""A channel is busy if it has more than this share of a full batch, and more than one row."""

_MAX_BUSY: Final = 32
_TIME_SHARE: Final = 0.1
"""Each search scans the backlog, so searches get only this share of the lane's time."""


class Lookahead:
    """Finds pending rows that share no key and no channel with an earlier pending row.

    Every search starts at the oldest pending row, because a position further on could miss a row
    that committed late.
    """

    def __init__(self, store: OutboxStore) -> None:
        self._store = store
        self._passed: list[str] = []  # further values of the channels column to skip next time
        self._search_at = 0.0  # no search starts earlier; infinite while suspended

    def suspend(self) -> None:
        """Keep to the queue's order until the backlog is gone."""
        self._search_at = math.inf

    async def read(self, batch: list[Row], limit: int) -> list[Row]:
        """Return rows to send out of turn, given the oldest rows, which were just processed."""
        if not is_full(batch, limit):
            self._passed = []
            self._search_at = 0.0
            return []
        started = monotonic()
        if started < self._search_at or not (busy := _find_busy(batch)):
            return []
        busy += self._passed
        try:
            rows, keys = await self._store.read_past(busy, batch[-1].id, limit)
        finally:
            self._search_at = started + (monotonic() - started) / _TIME_SHARE
        # Further backlogs can hide the quiet channels too, so the next searches skip them in turn.
        hidden_backlogs = []
        if is_full(rows, limit) and len(busy) < _MAX_BUSY:
            hidden_backlogs = _find_busy(rows)
        self._passed = self._passed + hidden_backlogs if hidden_backlogs else []

        # A row must not overtake a skipped row, or one that has to wait for a skipped row.
        held: set[Hashable] = {(key,) for key in keys}
        held.update(*(channels.split() for channels in busy))
        free = []
        for row in rows:
            row_keys = order_keys(row, by_channel=True)
            if held.isdisjoint(row_keys):
                free.append(row)
            else:
                held.update(row_keys)
        return free


def _find_busy(rows: list[Row]) -> list[str]:
    """Return the values of the channels column that have a backlog; see `_BUSY_SHARE`."""
    counts = Counter(row.channels for row in rows)
    most = max(1, len(rows) * _BUSY_SHARE)
    return [channels for channels, count in counts.items() if count > most]
