"""Which credentials no longer count, although they have not expired. Pure."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final

from tidegate.channel.options import checked_integer
from tidegate.gateway.access.grant import id_to_text

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.gateway.access.grant import Grant

__all__ = ["Revocations"]

_SIZE: Final = 100_000


class Revocations:
    """Remembers what was revoked until it would have expired by itself.

    It says who may come in; ending the streams that are open is for those who have them.

    Args:
        size: how many there may be. Over it the one goes that would have ended first.
        clock: the time in seconds since 1970.
    """

    def __init__(self, size: int = _SIZE, *, clock: Callable[[], float] = time.time) -> None:
        self._size = checked_integer("size", size, 1)
        self._clock = clock
        self._ends: dict[tuple[str, str], float] = {}

    def __len__(self) -> int:
        self._forget(self._clock())
        return len(self._ends)

    def revoke(self, *, token_id: str | None = None, user: str | None = None, until: float) -> None:
        """Let credentials count no more. Revoked twice, the later end counts.

        Args:
            token_id: those of this id, and the tickets made with them.
            user: all of this user, new ones too.
            until: seconds since 1970 at which they have expired anyway; it may be infinite.

        Raises:
            ValueError: neither of the two is given, or both.
        """
        if (token_id is None) == (user is None):
            raise ValueError("give either token_id or user")
        token_id, user = id_to_text(token_id), id_to_text(user)
        key = ("user", user) if token_id is None else ("token", token_id)
        assert key[1] is not None  # noqa: S101 - one of them is given
        known = self._ends.pop((key[0], key[1]), until)
        if len(self._ends) >= self._size:
            self._forget(self._clock())
        if len(self._ends) >= self._size:
            del self._ends[min(self._ends, key=self._ends.__getitem__)]
        self._ends[key[0], key[1]] = max(known, until)

    def is_revoked(self, grant: Grant) -> bool:
        """Tell whether what a grant was made of, or its user, is revoked."""
        return self.covers(grant.token_id, grant.user)

    def covers(self, token_id: str | None, user: str | None) -> bool:
        """Return whether the token or the user is revoked."""
        return bool(self._ends) and (self._holds("token", token_id) or self._holds("user", user))

    def _holds(self, kind: str, name: str | None) -> bool:
        if name is None:
            return False
        until = self._ends.get((kind, name))
        return until is not None and until > self._clock()

    def _forget(self, now: float) -> None:
        for key in [key for key, until in self._ends.items() if until <= now]:
            del self._ends[key]
