"""The outbox's dead rows as a `DeadLetterStore`."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from tidegate.events.dlq_admin import DeadLetter

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tidegate.events.transports.outbox.admin import OutboxAdmin, OutboxRecord


_PAGE: Final = 200


class OutboxDeadLetters:
    """A letter's id is its row id."""

    def __init__(self, admin: OutboxAdmin) -> None:
        self._admin = admin

    async def scan(self, after: str | None) -> AsyncIterator[DeadLetter]:
        """Yield dead rows in id order."""
        # The count ends the scan even if requeued rows keep dying.
        left, last = (await self._admin.status()).dead, _row_id(after or "")
        while rows := await self._admin.records("dead", after=last, limit=min(left, _PAGE)):
            for row in rows:
                yield _letter(row)
            left, last = left - len(rows), rows[-1].id

    async def get(self, letter_id: str) -> tuple[DeadLetter, bytes] | None:
        """Return a dead row and its event."""
        rows = await self._admin.records("dead", ids=[_row_id(letter_id)])
        frame = await self._admin.frame(rows[0].id) if rows else None
        return None if frame is None else (_letter(rows[0]), frame)

    async def requeue(self, letter_id: str) -> bool:
        """Queue a dead row for the targets that have not accepted it."""
        return bool(await self._admin.requeue([_row_id(letter_id)]))

    async def purge(self, letter_id: str) -> bool:
        """Delete a dead row."""
        return bool(await self._admin.purge([_row_id(letter_id)]))


def _row_id(text: str) -> int:
    return int(text) if re.fullmatch(r"[0-9]{1,18}", text) else 0


def _letter(row: OutboxRecord) -> DeadLetter:
    return DeadLetter(
        id=str(row.id),
        kind="relay" if row.handler is None else "handler",
        type=row.type,
        event_id=row.event_id,
        key=row.key,
        group=row.group,
        attempts=row.attempts,
        error=row.last_error or "",
        time=row.created_at,
    )
