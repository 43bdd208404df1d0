"""Signed URL tickets for EventSource, which cannot set headers."""

from __future__ import annotations

import hmac
import secrets
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import TYPE_CHECKING

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import Grant

if TYPE_CHECKING:
    from collections.abc import Iterable

__all__ = ["Tickets"]


class _Ticket(msgspec.Struct, array_like=True, frozen=True):
    """A ticket's payload. It is signed, not encrypted."""

    ends: int
    channels: tuple[str, ...]
    user: str | None
    token_id: str | None
    expires: float | None
    tags: dict[str, str] | None


_decode = msgspec.json.Decoder(_Ticket).decode


class Tickets:
    """Issues and verifies tickets. All nodes of a cluster need the same secret.

    Args:
        secret: the signing secret. ``None`` generates one, which nodes share through the broker.
    """

    def __init__(self, secret: bytes | None) -> None:
        self.generated = secret is None
        self.set_secret(secrets.token_bytes(32) if secret is None else secret)

    def set_secret(self, secret: bytes) -> None:
        """Sign and verify with ``secret`` from now on."""
        self.secret = secret
        # Derived, because the secret may also sign JWTs.
        self._key = hmac.digest(secret, b"tidegate ticket 1", "sha256")

    def make(self, grant: Grant, channels: Iterable[str], ends: int) -> str:
        """Issue a read-only ticket for channels that the grant is known to cover.

        It opens streams until the Unix time ``ends``. An open stream lasts until the grant expires.
        """
        ticket = _Ticket(
            ends, tuple(channels), grant.user, grant.token_id, grant.expires, _plain(grant)
        )
        body = urlsafe_b64encode(msgspec.json.encode(ticket)).rstrip(b"=")
        return f"{body.decode('ascii')}.{self._signature(body)}"

    def grant_of(self, text: str, now: float) -> Grant:
        """Verify a ticket at the Unix time ``now`` and return its grant.

        Raises:
            AccessDenied: the signature is invalid or the ticket has expired.
        """
        body, _, signature = text.encode("utf-8", "surrogatepass").partition(b".")
        # Compare the encoded form, because several base64 strings decode to the same bytes.
        if not hmac.compare_digest(signature, self._signature(body).encode("ascii")):
            raise AccessDenied(401, "unauthorized", "the ticket was not issued by this server")
        ticket = _decode(urlsafe_b64decode(body + b"=" * (-len(body) % 4)))
        if ticket.ends <= now:
            raise AccessDenied(401, "token_expired", "the ticket has expired; get a new one")
        return Grant(
            user=ticket.user,
            subscribe=ticket.channels,
            tags=ticket.tags,
            expires=ticket.expires,
            token_id=ticket.token_id,
        )

    def _signature(self, body: bytes) -> str:
        digest = hmac.digest(self._key, body, "sha256")
        return urlsafe_b64encode(digest).rstrip(b"=").decode("ascii")


def _plain(grant: Grant) -> dict[str, str] | None:
    return None if grant.tags is None else dict(grant.tags)
