"""Tickets: what lets a browser's EventSource in, which can set no header. Pure."""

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
    """What a ticket says. It is signed, not encrypted."""

    ends: int
    channels: tuple[str, ...]
    user: str | None
    token_id: str | None
    expires: float | None
    tags: dict[str, str] | None


_decode = msgspec.json.Decoder(_Ticket).decode


class Tickets:
    """Makes and reads tickets. Who has the secret can do both: all nodes of a cluster.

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
        """Make a ticket that reads some channels, for as long as a grant lasts.

        Args:
            grant: of the client who asks for it; it has the right.
            channels: names, of sessions as ``session/ID``.
            ends: seconds since 1970 after which nobody gets in with it. A stream that has begun
                goes on until the grant expires.
        """
        ticket = _Ticket(
            ends, tuple(channels), grant.user, grant.token_id, grant.expires, _plain(grant)
        )
        body = urlsafe_b64encode(msgspec.json.encode(ticket)).rstrip(b"=")
        return f"{body.decode('ascii')}.{self._signature(body)}"

    def grant_of(self, text: str, now: float) -> Grant:
        """Return what the bearer of a ticket may do.

        Args:
            text: the ticket.
            now: the time in seconds since 1970.

        Raises:
            AccessDenied: it is none of ours, has been changed, or has expired.
        """
        body, _, signature = text.encode("utf-8", "surrogatepass").partition(b".")
        # As texts: several texts decode to the same bytes.
        if not hmac.compare_digest(signature, self._signature(body).encode("ascii")):
            raise AccessDenied(401, "unauthorized", "the ticket is not one of this server's")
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
