"""Keeps a node's in-memory revocations and the store in agreement."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.gateway.cluster.base import SharedRevocationStore

if TYPE_CHECKING:
    from tidegate.gateway.access.revocation import Revocations
    from tidegate.gateway.cluster.base import Revocation, RevocationStore
    from tidegate.gateway.streams.registry import StreamRegistry


class RevocationSync:
    """Loads revocations this node missed, and stores again those the store lost."""

    def __init__(self, store: RevocationStore, local: Revocations, streams: StreamRegistry) -> None:
        self._store = store
        self._poll = store.poll_revocations if isinstance(store, SharedRevocationStore) else None
        self._local = local
        self._streams = streams
        self._stale = True  # the next `sync` reloads: set at first, and after any failure
        # Written but not yet seen in a poll, so a failover could lose them unnoticed.
        self._unconfirmed: set[Revocation] = set()

    def mark_stale(self) -> None:
        """Let the next `sync` reload."""
        self._stale = True

    async def save(self, revocation: Revocation) -> None:
        """Store a revocation. If that fails, `sync` retries it."""
        try:
            await self._store.add_revocation(revocation)
        except BaseException:
            self._stale = True
            raise
        if self._poll is not None:
            self._unconfirmed.add(revocation)

    async def sync(self) -> None:
        """Exchange changes with the store and close the streams they revoke."""
        stale = self._stale
        self._stale = False
        expected = self._unconfirmed
        self._unconfirmed = set()
        try:
            added = [] if self._poll is None else await self._poll()
            # A poll returns this node's own writes too. If one is missing, it may have been lost.
            if stale or added is None or not expected.issubset(added):
                await self.reload()
            elif added:
                self._unconfirmed.difference_update(added)
                await self._apply(added)
        except BaseException:
            self._stale = True
            raise

    async def reload(self) -> None:
        """Load all revocations, and store those that the store lacks."""
        stored = await self._store.load_revocations()
        # Almost all entries are equal on both sides, and merging those would block the event loop.
        equal = set(self._local.entries()).intersection(stored)
        different = [entry for entry in stored if entry not in equal]
        await self._apply(different)
        copies = {entry[:2]: entry for entry in different}
        for entry in self._local.entries():
            if entry in equal:
                continue
            copy = copies.get(entry[:2])
            is_stored = copy is not None and copy.merge(entry) == copy
            if not is_stored:
                await self.save(entry)

    async def _apply(self, revocations: list[Revocation]) -> None:
        if self._local.merge(revocations):
            await self._streams.dismiss(
                [
                    stream
                    for stream in self._streams
                    if self._local.covers(stream.token_id, stream.user)
                ]
            )
