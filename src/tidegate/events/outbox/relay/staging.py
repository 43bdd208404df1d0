"""Moves rows from the outbox to the history in one commit, if both are in one database."""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from tidegate.backends.postgres.staging import StagingStore
from tidegate.events.outbox.relay.checkpoint_sender import CheckpointSender
from tidegate.events.outbox.relay.journal import JournalWrite
from tidegate.events.outbox.relay.store import MAX_BATCH_BYTES

if TYPE_CHECKING:
    from tidegate.backends.postgres.staging import Stage
    from tidegate.backends.sql.database import Database
    from tidegate.events.outbox.relay.sender import Effect, Item, Results
    from tidegate.events.transports.base import Frame


_MAX_STAGED_BYTES: Final = 4 * MAX_BATCH_BYTES


class StagingSender(CheckpointSender):
    """Defers a batch's append to the transaction that records it, if the target allows that.

    The journal and checkpoints are kept as usual, so relays over HTTP can take turns with this one.
    Gaps, repairs and oversized batches commit before their rows do. A failover keeps that order.
    """

    def __init__(self, database: Database, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self._database = database

    def reset(self, lease_id: str) -> None:
        """Also drop the staged events."""
        super().reset(lease_id)
        self._stage: Stage | None = None  # if the target is in the outbox's database
        self._probed = False  # `verify` has found out whether it is

    @property
    def _may_outlive_database(self) -> bool:
        return self._stage is None and super()._may_outlive_database

    async def verify(self) -> None:
        """Also find out whether the target is in the outbox's database."""
        await super().verify()
        if not self._probed:
            store = self._transport.direct_store
            if isinstance(store, StagingStore):
                async with self._database.begin() as connection:
                    self._stage = await store.open_stage(connection)
            self._probed = True

    async def send(self, items: list[Item], frames: list[Frame]) -> Results:
        """Pass events through middleware and validation, and stage those that are accepted."""
        stage = self._stage
        if stage:
            size = sum(len(frame.body) * len(frame.channels) for frame in frames)
            if size > _MAX_STAGED_BYTES:
                stage = None  # an oversized batch is appended at once
        with stage.collect() if stage else nullcontext():
            return await super().send(items, frames)

    def take_effect(self) -> Effect | None:
        """Return the journal entry with the staged append. Without an entry, no row succeeded."""
        effect = super().take_effect()
        staged = self._stage.take() if self._stage else None
        return replace(effect, staged=staged) if isinstance(effect, JournalWrite) else effect

    def recorded(self) -> None:
        """Let this process deliver the events without waiting for its next poll."""
        if self._stage is not None:
            self._stage.committed()
