"""Channel rows and the read queries shared by both broker threads."""

from __future__ import annotations

from contextlib import closing
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.gateway.brokers.base import (
    PAGE_BYTES,
    Head,
    HistoryPage,
    Publication,
    Snapshot,
)
from tidegate.gateway.wire.position import NONE, number_of

if TYPE_CHECKING:
    import sqlite3

    from tidegate.gateway.brokers.base import HistoryPolicy


TOUCH_SECONDS: Final = 3600.0
"""Reads update a channel's last-use time at most this often."""

CHANNEL_COLUMNS: Final = (
    "id, epoch, last, prev, since, floor, version, count, stale, expires, used, keep, snapshot_ttl"
)

SELECT_CHANNEL: Final = f"SELECT {CHANNEL_COLUMNS} FROM channels WHERE name = ?"  # noqa: S608

UPDATE_CHANNEL: Final = (
    "UPDATE channels SET epoch = ?, last = ?, prev = ?, since = ?, floor = ?, version = ?,"
    " count = ?, stale = ?, expires = ?, used = ?, keep = ?, snapshot_ttl = ? WHERE id = ?"
)
"""Takes `ChannelRow.values`."""

_EVENT: Final = "SELECT position, prev, type, payload, tags, version FROM events"


class ChannelRow:
    """A row of ``channels``, including uncommitted changes."""

    __slots__ = (
        "appended",
        "count",
        "epoch",
        "expires",
        "floor",
        "id",
        "keep",
        "last",
        "number",
        "policy",
        "prev",
        "since",
        "snapshot_ttl",
        "stale",
        "used",
        "version",
    )

    def __init__(self, row: tuple[Any, ...]) -> None:
        self.id: int
        self.epoch: str
        self.last: str
        self.prev: str
        self.since: str
        self.floor: str
        self.version: int | None
        self.count: int
        self.stale: int
        self.expires: float
        self.used: float
        self.keep: float
        self.snapshot_ttl: float
        (
            self.id,
            self.epoch,
            self.last,
            self.prev,
            self.since,
            self.floor,
            self.version,
            self.count,
            self.stale,
            self.expires,
            self.used,
            self.keep,
            self.snapshot_ttl,
        ) = row
        self.number = number_of(self.last)
        self.appended = 0
        self.policy: HistoryPolicy | None = None  # from the last publish; not stored

    @property
    def head(self) -> Head:
        """The epoch and the position of the newest event in it."""
        return Head(self.epoch, self.position)

    @property
    def position(self) -> str:
        """The position of the newest event in this epoch."""
        return NONE if self.last == self.since else self.last

    def expire(self, now: float) -> bool:
        """Hide all events if they have expired, and return whether any were hidden."""
        if now < self.expires or not self.count:
            return False
        self.hide()
        return True

    def hide(self) -> None:
        """Hide all events from readers. Their rows are deleted incrementally."""
        self.stale += self.count
        self.count = 0
        self.floor = self.last

    def values(self) -> tuple[Any, ...]:
        """Return the parameters of `UPDATE_CHANNEL`."""
        return (
            self.epoch,
            self.last,
            self.prev,
            self.since,
            self.floor,
            self.version,
            self.count,
            self.stale,
            self.expires,
            self.used,
            self.keep,
            self.snapshot_ttl,
            self.id,
        )


def read_page(
    connection: sqlite3.Connection,
    channel: str,
    now: float,
    *,
    after: str | None,
    limit: int,
    newest_first: bool,
) -> tuple[HistoryPage, float] | None:
    """Return a page and the channel's last-use time, or `None` for an unknown channel."""
    with closing(connection.execute(SELECT_CHANNEL, (channel,))) as rows:
        row = rows.fetchone()
    if row is None:
        return None
    found = ChannelRow(row)
    if found.expire(now) or not found.count:
        return HistoryPage(publications=[], head=found.head, complete=True), found.used
    if newest_first:
        query = f"{_EVENT} WHERE channel = ? AND position > ?"
        values: tuple[Any, ...] = (found.id, found.floor)
        if after is not None:
            query += " AND position < ?"
            values += (after,)
        query += " ORDER BY position DESC"
    else:
        query = f"{_EVENT} WHERE channel = ? AND position > ? ORDER BY position"
        values = (found.id, max(found.floor, after or NONE))
    page: list[Publication] = []
    taken = 0
    complete = True
    # The cursor fetches rows lazily, so the query needs no LIMIT.
    with closing(connection.execute(query, values)) as rows:
        for position, prev, type_, payload, tags, version in rows:
            if len(page) >= limit or taken >= PAGE_BYTES:
                complete = False
                break
            page.append(
                Publication(
                    position=position,
                    prev=prev,
                    epoch=found.epoch,
                    type=type_,
                    payload=payload,
                    tags=None if tags is None else msgspec.json.decode(tags),
                    version=version,
                )
            )
            taken += len(payload)
    return HistoryPage(publications=page, head=found.head, complete=complete), found.used


def read_heads(
    connection: sqlite3.Connection, channels: list[str], now: float | None
) -> dict[str, Head] | None:
    """Return the heads, or `None` if a write is needed first.

    An unknown channel needs a write. So does an outdated last-use time, unless `now` is `None`.
    """
    heads = {}
    for channel in channels:
        with closing(connection.execute(SELECT_CHANNEL, (channel,))) as rows:
            row = rows.fetchone()
        if row is None:
            return None
        found = ChannelRow(row)
        if now is not None and now > found.used + TOUCH_SECONDS:
            return None
        heads[channel] = found.head
    return heads


def read_snapshot(connection: sqlite3.Connection, channel: str) -> Snapshot | None:
    """Read the stored state of a channel, if there is one."""
    with closing(
        connection.execute(
            "SELECT snapshots.state, snapshots.position, snapshots.epoch FROM snapshots"
            " JOIN channels ON channels.id = snapshots.channel WHERE channels.name = ?",
            (channel,),
        )
    ) as rows:
        row = rows.fetchone()
    return None if row is None else Snapshot(state=row[0], position=row[1], epoch=row[2])
