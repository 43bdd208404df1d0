"""Dead letters and quarantined entries, kept in one Redis stream that is never trimmed."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.events.dlq_admin import DeadLetter

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tidegate.events.transports.redis_stream.store import RedisStreamStore


_ENTRY_ID: Final = re.compile(r"[0-9]{1,19}-[0-9]{1,19}")


class LetterMetadata(msgspec.Struct):
    """The JSON in a letter's first field. The original entry's fields follow unchanged."""

    stream: str
    group: str
    error: str
    attempts: int
    event_id: str | None
    key: str | None


_decode = msgspec.json.Decoder(LetterMetadata).decode


class RedisDeadLetters:
    """A `DeadLetterStore`. A letter's id is its entry id."""

    def __init__(self, store: RedisStreamStore) -> None:
        self._store = store
        self._key = store.dead_letters

    async def scan(self, after: str | None) -> AsyncIterator[DeadLetter]:
        """Yield the letters that exist now, oldest first."""
        if after is not None and not _ENTRY_ID.fullmatch(after):
            return
        end, page = await self._store.run("letters", [self._key], f"({after or '0-0'}", "+")
        while page:
            for entry_id, metadata in page:
                yield self._parse(entry_id.decode(), metadata)
            _, page = await self._store.run("letters", [self._key], b"(" + page[-1][0], end)

    async def get(self, letter_id: str) -> tuple[DeadLetter, bytes] | None:
        """Return a letter and the original frame."""
        found = await self._read(letter_id)
        return None if found is None else (self._parse(letter_id, found[0]), found[1])

    async def requeue(self, letter_id: str) -> bool:
        """Append the original entry to its stream, marked so that other groups skip it."""
        found = await self._read(letter_id)
        if found is None:
            return False
        metadata = _decode(found[0])
        keys = [self._key, metadata.stream]
        return bool(await self._store.run("requeue", keys, letter_id, metadata.group))

    async def purge(self, letter_id: str) -> bool:
        """Delete a letter."""
        valid = _ENTRY_ID.fullmatch(letter_id)
        return bool(valid and await self._store.call("XDEL", self._key, letter_id))

    async def _read(self, letter_id: str) -> list[bytes] | None:
        valid = _ENTRY_ID.fullmatch(letter_id)
        return await self._store.run("letter", [self._key], letter_id) if valid else None

    def _parse(self, letter_id: str, stored: bytes) -> DeadLetter:
        metadata = _decode(stored)
        return DeadLetter(
            id=letter_id,
            kind="malformed" if metadata.event_id is None else "handler",
            type=self._store.parse_key(metadata.stream)[0],
            event_id=metadata.event_id,
            key=metadata.key,
            group=metadata.group,
            attempts=metadata.attempts,
            error=metadata.error,
            time=datetime.fromtimestamp(int(letter_id.partition("-")[0]) / 1000, UTC),
        )
