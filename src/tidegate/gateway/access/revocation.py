"""The node's list of revoked tokens and users."""

from __future__ import annotations

import heapq
import logging
import time
from typing import TYPE_CHECKING, Final

from tidegate.channel.options import checked_integer

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.gateway.access.grant import Grant

__all__ = ["Revocations"]

_log = logging.getLogger("tidegate.gateway")

_SIZE: Final = 100_000


class Revocations:
    """Keeps each revocation until the credentials would have expired.

    It does not close open streams; the stream registry does. Above ``size`` entries, those that
    lapse first are dropped.
    """

    def __init__(self, size: int = _SIZE, *, clock: Callable[[], float] = time.time) -> None:
        self._size = checked_integer("size", size, 1)
        self._clock = clock
        self._expiry: dict[tuple[str, str], float] = {}

    def __len__(self) -> int:
        self._prune(self._clock())
        return len(self._expiry)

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
        self.merge([(kind, str(name), until)])

    def merge(self, entries: Iterable[tuple[str, str, float]]) -> bool:
        """Add ``(kind, id, until)`` entries and return whether any was new or extended."""
        now, changed = self._clock(), False
        for kind, name, until in entries:
            if until > self._expiry.get((kind, name), now):
                self._expiry[kind, name] = until
                changed = True
        if len(self._expiry) > self._size:
            self._prune(now)
        if (excess := len(self._expiry) - self._size) > 0:
            _log.error(
                "more than %d revocations: dropping the %d that lapse first. "
                "Pass until when revoking, or rotate the signing key.",
                self._size,
                excess,
            )
            for key in heapq.nsmallest(excess, self._expiry, key=self._expiry.__getitem__):
                del self._expiry[key]
        return changed

    def entries(self) -> list[tuple[str, str, float]]:
        """Return the revocations in force, as `merge` takes them."""
        self._prune(self._clock())
        return [(kind, name, until) for (kind, name), until in self._expiry.items()]

    def is_revoked(self, grant: Grant) -> bool:
        """Return whether the grant's token or user is revoked."""
        return self.covers(grant.token_id, grant.user)

    def covers(self, token_id: str | None, user: str | None) -> bool:
        """Return whether the token or the user is revoked."""
        return bool(self._expiry) and (
            self._contains("token", token_id) or self._contains("user", user)
        )

    def _contains(self, kind: str, name: str | None) -> bool:
        if name is None:
            return False
        until = self._expiry.get((kind, name))
        return until is not None and until > self._clock()

    def _prune(self, now: float) -> None:
        for key in [key for key, until in self._expiry.items() if until <= now]:
            del self._expiry[key]
