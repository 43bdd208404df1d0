"""Lets a relay deliver logged rows to a broker other than the database's history file.

A writer cannot know who reads, so a script with default settings logs its events even if the server
uses Redis. The relay that has the claim for ``live`` moves those rows to ``tidegate_outbox``, and
then sends them like any other. If the history file is used again, its reader finds the hole.
"""

# ruff: noqa: S608 - the statements are built from constants

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tidegate.events.outbox.database import bind_execute
from tidegate.events.outbox.log import (
    IS_LOGGED,
    SELECT_END,
    Log,
    move_to_outbox,
    read_history_file,
)
from tidegate.events.outbox.relay.store import CHUNK
from tidegate.events.sql.database import unit_of_work

if TYPE_CHECKING:
    import sqlalchemy as sa

    from tidegate.events.outbox.database import OutboxDatabase
    from tidegate.events.outbox.relay.claims import Claim
    from tidegate.events.outbox.relay.lease import Lease


_READERS_TURN: Final = 1.0
"""Seconds for which a relay that reaches the history file by HTTP leaves a row to its readers."""

_SELECT_RANGE: Final = f"""
SELECT ({SELECT_END}), max(id), (julianday('now') - julianday(min(created_at))) * 86400
FROM (SELECT id, created_at FROM tidegate_outbox_history
    WHERE id > ? AND {IS_LOGGED} ORDER BY id LIMIT {CHUNK})"""
_RAISE_FLOOR: Final = "UPDATE tidegate_outbox_target SET batch = ? WHERE name = '@log'"


class Adoption:
    """Moves logged rows to the outbox while this relay holds ``claim``."""

    def __init__(self, database: OutboxDatabase, lease: Lease, claim: Claim) -> None:
        self.claim = claim
        self._database = database
        self._lease = lease

    @unit_of_work
    async def find_log_readers(self) -> None:
        """Tell the claim whether processes without one are serving clients from the log."""
        if not self.claim.slots:
            with self._database.translate_sqlite_errors():
                history = read_history_file(Log.beside(self._database.name))
            self.claim.reader = history.store if history.processes else ""

    async def adopt(self) -> bool:
        """Move all unread rows, and return whether there were any. May raise `LeaseLost`."""
        moved = False
        while self.claim.slots and await self._move_chunk():
            moved = True
        return moved

    @unit_of_work
    async def _move_chunk(self) -> bool:
        async with self._database.connect() as connection:
            read, history = await self._database.find_progress(connection)
            if read is None:
                return False
            found: Any = (await connection.exec_driver_sql(_SELECT_RANGE, (read,))).one()
        # The log's last id, the last logged row of the chunk, and the age of its oldest row.
        end, last, age = found
        if last is None and end < read + CHUNK:
            return False  # beyond that, raising the floor saves each check a long scan
        if last and history.store in self.claim.destinations and age < _READERS_TURN:
            return False  # our broker is the history file, whose readers may still deliver the rows

        def move(connection: sa.Connection) -> None:
            execute = bind_execute(connection)
            move_to_outbox(execute, read, last or end)
            execute(_RAISE_FLOOR, (last or end,))

        async with self._lease.fenced() as connection:
            await connection.run_sync(move)
        return last is not None
