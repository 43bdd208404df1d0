"""Backend API keys with full access."""

from __future__ import annotations

import hashlib
import hmac
from typing import TYPE_CHECKING, Final

from tidegate.gateway.access.grant import Grant

if TYPE_CHECKING:
    from collections.abc import Iterable


HASHED: Final = "sha256:"
"""The prefix of a key that is configured as its hash."""


class ApiKeys:
    """Verifies API keys in constant time.

    Args:
        keys: each in plain text, or as `HASHED` followed by its SHA-256 in hex.
    """

    def __init__(self, keys: Iterable[str]) -> None:
        self._known = [
            # The id makes the key revocable without revealing it.
            (digest, Grant.everything(token_id=f"key-{hashlib.sha256(digest).hexdigest()[:12]}"))
            for digest in map(_digest_of, keys)
        ]

    def grant_of(self, text: str) -> Grant | None:
        """Return the key's grant, or ``None`` if the key is unknown."""
        if not self._known:
            return None
        given = hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
        found = None
        # No early exit, so timing does not reveal which key matched.
        for digest, grant in self._known:
            if hmac.compare_digest(digest, given):
                found = grant
        return found


def _digest_of(key: str) -> bytes:
    if key.startswith(HASHED):
        return bytes.fromhex(key.removeprefix(HASHED))
    return hashlib.sha256(key.encode()).digest()
