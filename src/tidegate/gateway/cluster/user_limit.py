"""The approximate cluster-wide limit on streams per user."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from tidegate.gateway.cluster.base import USER_GROUP

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from tidegate.gateway.cluster.base import PresenceStore


_MAX_USERS: Final = 10_000


class UserLimit:
    """Knows which users are at the limit, so that admission needs no network call.

    A node that sees a user cross the limit asks the others to recount. If that message is lost,
    a node admits one stream too many or refuses one attempt, and either corrects it.
    """

    def __init__(
        self, limit: int, store: PresenceStore, announce: Callable[[list[str]], Awaitable[None]]
    ) -> None:
        self._limit = limit
        self._store = store
        self._announce = announce
        self._full: dict[str, None] = {}
        self._pending: dict[str, bool] = {}  # user -> whether to announce it too
        self._wake = asyncio.Event()

    def is_reached(self, user: str) -> bool:
        """Return whether to refuse a new stream of this user."""
        if user not in self._full:
            return False
        # The message that the user has left may have been lost, so check for the next attempt.
        self.recount([user])
        return True

    def observe(self, user: str, streams: int, *, joined: bool) -> None:
        """Record a user's stream count after a change that this node wrote."""
        # The others must hear when a join has reached the limit, or a leave has freed a place.
        crossed = streams >= self._limit if joined else streams == self._limit - 1
        if crossed or user in self._full:
            self._set_count(user, streams)
            self.recount([user], announce=True)

    def recount(self, users: Iterable[str], *, announce: bool = False) -> None:
        """Schedule a read of the users' stream counts."""
        for user in users:
            if len(self._pending) < _MAX_USERS:
                self._pending[user] = announce or self._pending.get(user, False)
        self._wake.set()

    async def refresh(self) -> None:
        """Wait for scheduled recounts and run them."""
        await self._wake.wait()
        self._wake.clear()
        pending = self._pending
        self._pending = {}
        try:
            if crossed := [user for user, announce in pending.items() if announce]:
                await self._announce(crossed)
            sizes = await self._store.sizes([USER_GROUP + user for user in pending])
        except Exception:
            self._full.clear()  # The per-node limit still applies.
            raise
        for user, streams in zip(pending, sizes, strict=True):
            self._set_count(user, streams)

    def _set_count(self, user: str, streams: int) -> None:
        self._full.pop(user, None)
        if streams >= self._limit:
            self._full[user] = None
            if len(self._full) > _MAX_USERS:
                del self._full[next(iter(self._full))]
