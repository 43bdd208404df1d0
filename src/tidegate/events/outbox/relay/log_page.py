"""One read of a SQLite database's log: the next rows, and what relays have done meanwhile."""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec
import sqlalchemy as sa

from tidegate.checkpoints import LOG_SOURCE
from tidegate.events.outbox.log import FROM_LOG_ROW, IS_LOGGED, SELECT_END, TARGET
from tidegate.events.outbox.relay.partitions import CheckpointValue

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from tidegate.backends.sql.sqlite_watcher import SqliteWatcher

_PAGE_ROWS: Final = 500
_PAGE_BYTES: Final = 2 * 1024 * 1024


class LogRow(NamedTuple):
    """A row of ``tidegate_outbox_history``."""

    id: int
    event_id: str
    created_at: str
    channels: str
    frame: str | None  # in hexadecimal; `None` for a row that a relay has archived
    is_for_target: int


class RelayedRow(NamedTuple):
    """The newest row that a relay has sent to some channels."""

    channels: str
    id: int
    created_at: str


class Claim(NamedTuple):
    """A running relay to the gateway."""

    destination: str
    has_slots: int


class Journal(NamedTuple):
    """What the database remembers of the relays to the gateway."""

    source: str = ""  # of their checkpoint
    destination: str = ""
    batch: int = 0


class Page(msgspec.Struct):
    """One snapshot of the database. `_COLUMNS` and `_JSON_COLUMNS` have each field's SQL."""

    database_id: str | None  # `None` until the first row is logged
    start: int | None  # the position's row, or else the floor
    end: int
    start_event_id: str | None
    end_event_id: str | None
    oldest_pending: str | None  # the time of the first outbox row that the gateway needs
    has_unsent: int  # outbox rows that this process could relay
    due_in: float | None  # seconds until the next delayed row
    rows: list[LogRow]  # those after `start`
    archived: list[RelayedRow]  # by their ids in the log
    in_flight: list[RelayedRow]  # pending rows that a relay has sent, and not yet recorded
    claims: list[Claim]
    journal: Journal
    # The relays' last batch in the history file; `None` if they have no checkpoint there.
    stored_batch: int | None = None


def _needs(target: str) -> str:
    """Return the SQL form of `row.needs`."""
    return (
        f"instr(' ' || targets || ' ', ' ' || {target} || ' ') "
        f"AND NOT instr(' ' || coalesce(delivered, '') || ' ', ' ' || {target} || ' ')"
    )


_PENDING: Final = f"FROM tidegate_outbox WHERE status = 'pending' AND {_needs(repr(TARGET))}"
_START: Final = f"coalesce(:row, (SELECT batch {FROM_LOG_ROW}))"
_IS_FOR_TARGET: Final = f"instr(' ' || targets || ' ', ' {TARGET} ')"

_COLUMNS: Final = {
    "database_id": f"SELECT destination {FROM_LOG_ROW}",
    "start": "start",
    "end": "last",
    "start_event_id": "SELECT event_id FROM tidegate_outbox_history WHERE id = start",
    "end_event_id": "SELECT event_id FROM tidegate_outbox_history WHERE id = last",
    "oldest_pending": f"SELECT created_at {_PENDING} ORDER BY id LIMIT 1",
    "has_unsent": f"""
        EXISTS (SELECT 1 FROM tidegate_outbox CROSS JOIN json_each(:targets)
            WHERE status IN ('pending', 'failed', 'blocked') AND {_needs("value")})""",
    "due_in": """
        SELECT (julianday(min(due_at)) - julianday('now')) * 86400 FROM tidegate_outbox
        WHERE due_at IS NOT NULL AND status = 'delayed'""",
}
_JSON_COLUMNS: Final = {
    "rows": f"""
        SELECT json_group_array(json_array(id, event_id, created_at, channels,
            CASE WHEN {IS_LOGGED} THEN hex(frame) END, {_IS_FOR_TARGET}))
        FROM tidegate_outbox_history WHERE id > start AND id <= (
            SELECT max(id) FROM (
                SELECT id, sum(size) OVER (ORDER BY id) - size AS bytes_before FROM (
                    SELECT id, length(frame) AS size FROM tidegate_outbox_history
                    WHERE id > {_START} ORDER BY id LIMIT {_PAGE_ROWS}))
            WHERE bytes_before < {_PAGE_BYTES})""",
    "archived": f"""
        SELECT json_group_array(json_array(channels, newest, created_at)) FROM (
            SELECT channels, max(id) AS newest, created_at FROM tidegate_outbox_history
            WHERE id > max({_START}, :scanned) AND NOT {IS_LOGGED} AND {_IS_FOR_TARGET}
            GROUP BY channels)""",
    "in_flight": f"""
        CASE WHEN EXISTS (
            SELECT 1 FROM tidegate_outbox_target JOIN json_each(:batches) ON key = source
            WHERE name = '{TARGET}' AND value > batch)
        THEN (SELECT json_group_array(json_array(channels, newest, created_at)) FROM (
            SELECT channels, max(id) AS newest, created_at {_PENDING} GROUP BY channels))
        ELSE '[]' END""",
    "claims": f"""
        SELECT json_group_array(json_array(destination, slots <> ''))
        FROM tidegate_outbox_claim JOIN tidegate_outbox_relay ON id = relay
        WHERE name = '{TARGET}' AND expires_at > strftime('%Y-%m-%d %H:%M:%f', 'now')""",
    "journal": f"""
        coalesce((SELECT json_array(source, destination, batch) FROM tidegate_outbox_target
            WHERE name = '{TARGET}'), '[]')""",
}
_ALL_COLUMNS: Final = _COLUMNS | _JSON_COLUMNS
# One statement, and so one snapshot and one brief read lock.
_SELECT_PAGE: Final = (
    f"SELECT {', '.join(f'({sql})' for sql in _ALL_COLUMNS.values())} "
    f"FROM (SELECT {_START} AS start, ({SELECT_END}) AS last)"
)

SELECT_LAST_OLD: Final = f"""
SELECT id, event_id FROM (SELECT 1) LEFT JOIN (
    SELECT id, event_id FROM tidegate_outbox_history
    WHERE id > :start AND CASE WHEN {IS_LOGGED} THEN created_at ELSE completed_at END
        < strftime('%Y-%m-%d %H:%M:%f', 'now', :age)
    ORDER BY id DESC LIMIT 1)"""
"""The last row of some age, or nulls. It scans backwards, and so reads only recent rows.

It uses the clock that has dated the rows, because a test may have frozen Python's.
"""

SELECT_NEWER: Final = sa.text(f"""
SELECT id FROM tidegate_outbox WHERE id BETWEEN :first AND :last AND created_at > (
    SELECT created_at FROM tidegate_outbox_history WHERE id > {_START} AND {IS_LOGGED}
    ORDER BY id LIMIT 1)""")
"""The outbox rows in a range of ids that are newer than the first unread row of the log."""


async def read_page(
    watcher: SqliteWatcher,
    *,
    after: int | None,
    scanned: int,
    targets: Sequence[str],
    checkpoints: Mapping[str, str],
) -> Page:
    """Read the database.

    Args:
        watcher: runs the statement.
        after: the last row that was delivered; ``None`` to start at the log's floor.
        scanned: `Page.archived` leaves out the rows up to this id.
        targets: those that `Page.has_unsent` considers.
        checkpoints: the values in the history file, by source.
    """
    batches = _parse_relay_batches(checkpoints)
    parameters = {
        "row": after,
        "scanned": scanned,
        "targets": msgspec.json.encode(targets).decode(),
        "batches": msgspec.json.encode(batches).decode(),
    }
    values = await watcher.read(_SELECT_PAGE, parameters)
    fields: dict[str, Any] = dict(zip(_ALL_COLUMNS, values, strict=True))
    for name in _JSON_COLUMNS:
        fields[name] = msgspec.json.decode(fields[name])
    page = msgspec.convert(fields, Page)
    page.rows.sort()
    page.stored_batch = batches.get(page.journal.source)
    return page


def _parse_relay_batches(checkpoints: Mapping[str, str]) -> dict[str, int]:
    """Return the last batch of each relay checkpoint in a history file, by source."""
    batches = {}
    for source, value in checkpoints.items():
        if not source or source.startswith(LOG_SOURCE):
            continue  # the file's id, or a log's position
        completed = value.partition("~")[0]
        if completed.partition(":")[0].isdecimal():
            batches[source] = CheckpointValue.parse(completed).batch
    return batches
