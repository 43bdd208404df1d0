"""Dead letters and quarantined messages, kept in a stream that is never trimmed."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate._internal.serialization import decode_frozen_time, dump_json
from tidegate.backends.nats.connection import Outgoing
from tidegate.backends.nats.jetstream import MESSAGE_ID, StoreFull, digest
from tidegate.events.dlq_admin import DeadLetter
from tidegate.events.transports.jetstream.store import ONLY_FOR, translate_errors

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable

    from tidegate.backends.nats.jetstream import Stored
    from tidegate.events.transports.jetstream.store import JetStreamStore


_RESERVE_PARTS: Final = 16
_PART_BYTES: Final = 32 * 1024


async def fill_reserve(store: JetStreamStore) -> None:
    """Set storage aside for letters. A full stream cannot be trimmed past a failed event."""
    bucket = store.attempts
    present = await bucket.list_subjects(f"{bucket.root}.reserve.*")
    if (
        len(present) == _RESERVE_PARTS
        or (await bucket.api("STREAM.INFO"))["config"]["max_bytes"] > 0
    ):
        return  # streams with a size do not compete for storage
    filler = bytes(min(_PART_BYTES, store.connection.max_data))
    with suppress(StoreFull):
        for key in {f"{bucket.root}.reserve.{n}" for n in range(_RESERVE_PARTS)} - present:
            await bucket.write(Outgoing(key, filler))


async def store_letter(store: JetStreamStore, letter: DeadLetter, original: bytes) -> None:
    """Store a line of JSON and the original message. ``letter.id`` detects a repeated call."""
    data = b"%b\n%b" % (dump_json(letter), original)
    data = data[: store.connection.max_data]  # only another program's message can be too large
    subject = f"{store.dead.root}.{letter.id}"
    while True:
        try:
            await store.dead.write(Outgoing(subject, data, {MESSAGE_ID: letter.id}))
        except StoreFull:
            if not (
                part := await store.attempts.get(next_by_subj=f"{store.attempts.root}.reserve.*")
            ):
                raise
            await store.attempts.purge(part.subject)
        else:
            return


class JetStreamDeadLetters:
    """A `DeadLetterStore`. A letter's id is its stream sequence."""

    def __init__(self, get_store: Callable[[], JetStreamStore]) -> None:
        self._get_store = get_store

    async def scan(self, after: str | None) -> AsyncIterator[DeadLetter]:
        """Yield the letters that exist now, oldest first."""
        if after is not None and not _is_sequence(after):
            return
        dead = self._get_store().dead
        with translate_errors():
            end = (await dead.api("STREAM.INFO"))["state"]["last_seq"]
            async for message in dead.scan(f"{dead.root}.>", int(after or 0)):
                if message.seq > end:
                    return
                yield _parse(message)[0]

    async def get(self, letter_id: str) -> tuple[DeadLetter, bytes] | None:
        """Return a letter and the original message."""
        message = await self._read(letter_id)
        return None if message is None else _parse(message)

    async def requeue(self, letter_id: str) -> bool:
        """Publish the original message again, marked so that other groups skip it."""
        store = self._get_store()
        message = await self._read(letter_id)
        if message is None:
            return False
        letter, original = _parse(message)
        subject = store.build_subject(letter.type, None)
        headers = {MESSAGE_ID: message.subject + message.time, ONLY_FOR: digest(letter.group or "")}
        with translate_errors():
            await store.events.write(Outgoing(subject, original, headers))
            return bool(await store.dead.purge(message.subject))

    async def purge(self, letter_id: str) -> bool:
        """Delete a letter."""
        message = await self._read(letter_id)
        with translate_errors():
            return bool(message and await self._get_store().dead.purge(message.subject))

    async def _read(self, letter_id: str) -> Stored | None:
        dead = self._get_store().dead
        with translate_errors():
            return await dead.get(seq=int(letter_id)) if _is_sequence(letter_id) else None


def _is_sequence(text: str) -> bool:
    return re.fullmatch(r"[1-9][0-9]{0,17}", text) is not None


def _parse(message: Stored) -> tuple[DeadLetter, bytes]:
    metadata, _, original = message.data.partition(b"\n")
    letter = msgspec.json.decode(metadata, type=DeadLetter, dec_hook=decode_frozen_time)
    return msgspec.structs.replace(letter, id=str(message.seq)), original
