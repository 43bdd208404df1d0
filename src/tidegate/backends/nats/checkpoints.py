"""Checkpoints as messages of the stream that they describe, so a restore rewinds both.

``<root>.v1.store`` holds the store id, and ``<root>.v1.source.<source>`` a writer's checkpoint.
A checkpoint repeats the id, so it stays valid if another program trims the stream's start.
"""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.backends.nats.connection import NotExecuted, Outgoing
from tidegate.backends.nats.jetstream import EXPECTED, ROLLUP, ApiError, Conflict, StoreFull, escape
from tidegate.checkpoints import Checkpoint

if TYPE_CHECKING:
    from tidegate.backends.nats.jetstream import Stream


_HEADERS: Final = {"Nats-TTL": "never", **ROLLUP}  # "never" also overrides the stream's max_age
_MISMATCH: Final = "The checkpoint in NATS has changed, after a restore or by another relay"


class Checkpoints:
    """The checkpoints of one stream, on its subjects below ``root``."""

    def __init__(self, stream: Stream, root: str) -> None:
        self._stream = stream
        self._root = f"{root}.v1"

    async def open(self) -> None:
        """Create the store id. A full store gets it on a later read."""
        with suppress(ApiError):
            await self._load_store_id()

    async def read(self, source: str) -> FencedWriter:
        """Return a writer that continues from a source's current checkpoint."""
        subject = f"{self._root}.source.{escape(source)}"
        if found := await self._stream.get(last_by_subj=subject):
            checkpoint = msgspec.json.decode(found.data, type=Checkpoint)
            return FencedWriter(self._stream, subject, found.seq, checkpoint)
        return FencedWriter(self._stream, subject, 0, Checkpoint(await self._load_store_id()))

    async def begin(self, source: str, expected: Checkpoint) -> FencedWriter:
        """Like `read`, but raise `NotExecuted` unless the checkpoint is ``expected``."""
        writer = await self.read(source)
        if writer.checkpoint != expected:
            raise NotExecuted(_MISMATCH)
        return writer

    async def move_beyond(self, seq: int) -> bool:
        """Rewrite the messages below a sequence, ahead of a trim. Return whether that worked."""
        try:
            while (old := await self._stream.get(next_by_subj=f"{self._root}.>")) and old.seq < seq:
                headers = _HEADERS | {EXPECTED: str(old.seq)}
                if await self._stream.write(Outgoing(old.subject, old.data, headers)) < seq:
                    return False
        except Conflict, StoreFull:
            return False
        return True

    async def _load_store_id(self) -> str:
        subject = f"{self._root}.store"
        message = Outgoing(subject, secrets.token_hex(8).encode(), _HEADERS)
        return (await self._stream.update(message, lambda old: Outgoing(subject, old))).decode()


class FencedWriter:
    """The writes of one append, made one at a time.

    Each rewrites the checkpoint with compare-and-set in the same atomic batch. The server thus
    rejects it if the previous one was lost, or if another writer has taken over.
    """

    def __init__(self, stream: Stream, subject: str, seq: int, checkpoint: Checkpoint) -> None:
        self.checkpoint = checkpoint
        self._stream = stream
        self._subject = subject
        self._seq = seq
        self._generation = stream.generation

    def close(self) -> None:
        """Make further writes fail."""
        self._generation = -1

    async def write(self, *messages: Outgoing, value: str | None = None) -> int:
        """Like `Stream.write`. ``value`` advances the checkpoint."""
        # A restored stream reuses sequences, which compare-and-set alone would not notice.
        self._stream.check_generation(self._generation)
        checkpoint = self.checkpoint if value is None else Checkpoint(self.checkpoint.store, value)
        headers = _HEADERS | {EXPECTED: str(self._seq)}
        marker = Outgoing(self._subject, msgspec.json.encode(checkpoint), headers)
        try:
            self._seq = await self._stream.write(*messages, marker)
        except Conflict:
            found = await self._stream.get(last_by_subj=self._subject)
            if (found.seq if found else 0) != self._seq:
                raise NotExecuted(_MISMATCH) from None
            raise
        return self._seq - 1
