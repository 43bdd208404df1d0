"""The node's list of revoked tokens and users."""

from __future__ import annotations

import heapq
import logging
import time
from typing import TYPE_CHECKING, Final

from tidegate.channel.options import checked_integer
from tidegate.gateway.cluster.base import Revocation

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.gateway.access.grant import Grant


_log = logging.getLogger("tidegate.gateway")

_SIZE: Final = 100_000


class Revocations:
    """Keeps each revocation until the credentials would have expired.

    It does not close open streams; the stream registry does. Above ``size`` entries, lifted ones
    are dropped, and then those that lapse first.
    """

    def __init__(self, size: int = _SIZE, *, clock: Callable[[], float] = time.time) -> None:
        self._size = checked_integer("size", size, 1)
        self._clock = clock
        self._entries: dict[tuple[str, str], Revocation] = {}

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
        """
        if (token_id is None) == (user is None):
            raise ValueError("give either token_id or user")
        kind, name = ("user", user) if token_id is None else ("token", token_id)
        self.merge([self.build_revocation(kind, str(name), until)])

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

    def merge(self, entries: Iterable[Revocation]) -> bool:
        """Add entries and return whether anything changed."""
        now = self._clock()
        changed = False
        for entry in entries:
            if entry.until > now:
                known = self._entries.get(entry[:2])
                # A known entry that has lapsed counts as absent, although it is not pruned yet.
                merged = entry.merge(known) if known and known.until > now else entry
                self._entries[entry[:2]] = merged
                if merged != known:
                    changed = True
        if len(self._entries) > self._size:
            self._prune(now)
        if (excess := len(self._entries) - self._size) > 0:
            _log.error(
                "more than %d revocations: dropping the %d that lapse first. "
                "Pass until when revoking, or rotate the signing key.",
                self._size,
                excess,
            )
            ranks = ((not entry.lifted, entry.until, key) for key, entry in self._entries.items())
            for _, _, key in heapq.nsmallest(excess, ranks):
                del self._entries[key]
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

    def _prune(self, now: float) -> None:
        for key in [key for key, entry in self._entries.items() if entry.until <= now]:
            del self._entries[key]
