"""The node's list of revoked tokens and users."""

from __future__ import annotations

import heapq
import time
from itertools import count
from typing import TYPE_CHECKING, Final

from tidegate.channel.options import checked_integer
from tidegate.errors import RevocationLimitExceeded
from tidegate.gateway.cluster.base import Revocation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.gateway.access.grant import Grant


_SIZE: Final = 100_000

_Heap = list[tuple[float, int, int, Revocation]]
"""Entries by expiry, then by the time of their revocation, then by their arrival."""


class Revocations:
    """Keeps each revocation until the credentials would have expired.

    It does not close open streams; the stream registry does. A revocation in force is never
    dropped. At ``size`` entries, lifted ones make room, and then `add` refuses new ones. `merge`
    can exceed that size, because other nodes have already accepted its entries.
    """

    def __init__(self, size: int = _SIZE, *, clock: Callable[[], float] = time.time) -> None:
        self.size = checked_integer("size", size, 1)
        self._clock = clock
        self._entries: dict[tuple[str, str], Revocation] = {}
        # Each entry is in one of these. A replaced entry stays until it is popped or compacted.
        self._lifted: _Heap = []
        self._in_force: _Heap = []
        self._arrivals = count()

    def __len__(self) -> int:
        return sum(not entry.lifted for entry in self.entries())

    def revoke(self, *, token_id: str | None = None, user: str | None = None, until: float) -> None:
        """Revoke credentials. If they are revoked twice, the later ``until`` applies.

        Args:
            token_id: revokes this token and the tickets issued for it.
            user: revokes all of a user's credentials, including new ones.
            until: the Unix time at which they expire anyway; may be infinite.

        Raises:
            ValueError: not exactly one of ``token_id`` and ``user`` is given.
            RevocationLimitExceeded: the list is full.
        """
        if (token_id is None) == (user is None):
            raise ValueError("give either token_id or user")
        kind, name = ("user", user) if token_id is None else ("token", token_id)
        if not self.add(self.build_revocation(kind, str(name), until)):
            raise RevocationLimitExceeded(self.size)

    def build_revocation(self, kind: str, name: str, until: float) -> Revocation:
        """Return a revocation that overrides every known lift, even if clocks disagree."""
        known = self._entries.get((kind, name))
        lifted_before = known.lifted_before if known else 0
        return Revocation(
            kind, name, until, max(int(self._clock() * 1000), lifted_before), lifted_before
        )

    def build_tombstone(self, kind: str, name: str) -> Revocation | None:
        """Return the entry that lifts a revocation, or ``None`` if none is in force."""
        if not self._contains(kind, name):
            return None
        known = self._entries[kind, name]
        # Not the current time: it must not cover a later revocation that this node has not seen.
        return known._replace(lifted_before=known.revoked_at + 1)

    def add(self, entry: Revocation) -> bool:
        """Merge one entry. Return false instead if it is a new revocation and the list is full."""
        now = self._clock()
        self._prune(now)
        if entry[:2] not in self._entries and not entry.lifted and entry.until > now:
            self._drop_lifted(down_to=self.size - 1)
            if len(self._entries) >= self.size:
                return False
        self.merge([entry])
        return True

    def merge(self, entries: Iterable[Revocation]) -> bool:
        """Add entries and return whether anything changed."""
        now = self._clock()
        changed = False
        for entry in entries:
            if entry.until > now:
                known = self._entries.get(entry[:2])
                # A known entry that has lapsed counts as absent, although it is not pruned yet.
                merged = entry.merge(known) if known and known.until > now else entry
                if merged != known:
                    self._store(merged)
                    changed = True
        if len(self._entries) > self.size:
            self._prune(now)
            self._drop_lifted(down_to=self.size)
        if len(self._lifted) + len(self._in_force) > 2 * len(self._entries):
            self._compact()
        return changed

    def entries(self) -> list[Revocation]:
        """Return the entries that have not lapsed, including lifted ones."""
        self._prune(self._clock())
        return list(self._entries.values())

    def is_revoked(self, grant: Grant) -> bool:
        """Return whether the grant's token or user is revoked."""
        return bool(self._entries) and self.covers(grant.token_id, grant.user)

    def covers(self, token_id: str | None, user: str | None) -> bool:
        """Return whether the token or the user is revoked."""
        return bool(self._entries) and (
            self._contains("token", token_id) or self._contains("user", user)
        )

    def _contains(self, kind: str, name: str | None) -> bool:
        if name is None:
            return False
        entry = self._entries.get((kind, name))
        return entry is not None and not entry.lifted and entry.until > self._clock()

    def _store(self, entry: Revocation) -> None:
        self._entries[entry[:2]] = entry
        heap = self._lifted if entry.lifted else self._in_force
        heapq.heappush(heap, (entry.until, entry.revoked_at, next(self._arrivals), entry))

    def _drop_lifted(self, *, down_to: int) -> None:
        while self._lifted and len(self._entries) > down_to:
            self._drop_first(self._lifted)

    def _prune(self, now: float) -> None:
        for heap in self._lifted, self._in_force:
            while heap and heap[0][-1].until <= now:
                self._drop_first(heap)

    def _drop_first(self, heap: _Heap) -> None:
        entry = heapq.heappop(heap)[-1]
        if self._is_current(entry):
            del self._entries[entry[:2]]

    def _compact(self) -> None:
        for heap in self._lifted, self._in_force:
            heap[:] = [item for item in heap if self._is_current(item[-1])]
            heapq.heapify(heap)

    def _is_current(self, entry: Revocation) -> bool:
        return self._entries.get(entry[:2]) is entry
