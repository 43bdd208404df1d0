"""Lets the rows of quiet channels overtake the backlog of busy ones."""

from __future__ import annotations

import math
import time
from collections import Counter
from typing import TYPE_CHECKING, Final

from tidegate.events.transports.outbox.sender import order_keys

if TYPE_CHECKING:
    from collections.abc import Hashable

    from tidegate.events.transports.outbox.row import Row
    from tidegate.events.transports.outbox.store import Store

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

    def __init__(self, store: Store) -> None:
        self._store = store
        self._busy: list[str] = []  # values of the channels column
        self._search_at = 0.0

    def suspend(self) -> None:
        """Keep to the queue's order until the backlog is gone."""
        self._search_at = math.inf

    async def read(self, batch: list[Row], limit: int) -> list[Row]:
        """Return rows to send out of turn, given the oldest rows, which were just processed."""
        if len(batch) < limit:
            self._busy, self._search_at = [], 0.0
            return []
        started = time.monotonic()
        if started < self._search_at or not (busy := _find_busy(batch)):
            return []
        self._busy = list(dict.fromkeys(busy + self._busy))[:_MAX_BUSY]
        rows, keys = await self._store.read_past(self._busy, batch[-1].id, limit)
        self._search_at = started + (time.monotonic() - started) / _TIME_SHARE
        held: set[Hashable] = {(key,) for key in keys}
        held.update(*(channels.split() for channels in self._busy))
        free = []
        for row in rows:
            if held.isdisjoint(order := order_keys(row, by_channel=True)):
                free.append(row)
            else:
                held.update(order)
        if len(rows) == limit:  # a second backlog can hide the quiet channels too
            self._busy += _find_busy(rows)
        return free


def _find_busy(rows: list[Row]) -> list[str]:
    counts, most = Counter(row.channels for row in rows), max(1, len(rows) * _BUSY_SHARE)
    return [channels for channels, count in counts.items() if count > most]
