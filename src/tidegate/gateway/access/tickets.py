"""Signed URL tickets for EventSource, which cannot set headers."""

from __future__ import annotations

import hmac
import secrets
import time
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import TYPE_CHECKING

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import Grant

if TYPE_CHECKING:
    from collections.abc import Iterable


class _Ticket(msgspec.Struct, array_like=True, frozen=True):
    """A ticket's payload. It is signed, not encrypted."""

    ends: int
    channels: tuple[str, ...]
    user: str | None
    token_id: str | None
    expires: float | None
    tags: dict[str, str] | None


_decode = msgspec.json.Decoder(_Ticket).decode
_EARLIER_KEYS = 3


class Tickets:
    """Issues and verifies tickets. All nodes of a cluster need the same secret.

    Args:
        secret: the signing secret. ``None`` generates one, which nodes share through the broker.
    """

    def __init__(self, secret: bytes | None) -> None:
        self.generated = secret is None
        if secret is None:  # the time lets nodes agree on the oldest secret
            secret = b"created:%013d:%b" % (time.time_ns() // 1_000_000, secrets.token_bytes(32))
        self._keys: list[bytes] = []
        self.set_secret(secret)

    def set_secret(self, secret: bytes) -> None:
        """Sign with ``secret`` from now on. Tickets of the last generated secrets stay valid."""
        self.secret = secret
        # Derived, because the secret may also sign JWTs.
        key = hmac.digest(secret, b"tidegate ticket 1", "sha256")
        earlier = [known for known in self._keys if known != key and self.generated]
        self._keys = [key, *earlier[:_EARLIER_KEYS]]

    def make(self, grant: Grant, channels: Iterable[str], ends: int) -> str:
        """Issue a read-only ticket for channels that the grant is known to cover.

        It opens streams until the Unix time ``ends``. An open stream lasts until the grant expires.
        """
        ticket = _Ticket(
            ends, tuple(channels), grant.user, grant.token_id, grant.expires, _plain(grant)
        )
        body = urlsafe_b64encode(msgspec.json.encode(ticket)).rstrip(b"=")
        return (body + b"." + _sign(self._keys[0], body)).decode("ascii")

    def grant_of(self, text: str, now: float) -> Grant:
        """Verify a ticket at the Unix time ``now`` and return its grant.

        Raises:
            AccessDenied: the signature is invalid or the ticket has expired.
        """
        body, _, signature = text.encode("utf-8", "surrogatepass").partition(b".")
        # Compare the encoded form, because several base64 strings decode to the same bytes.
        if not any(hmac.compare_digest(signature, _sign(key, body)) for key in self._keys):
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


def _sign(key: bytes, body: bytes) -> bytes:
    return urlsafe_b64encode(hmac.digest(key, body, "sha256")).rstrip(b"=")


def _plain(grant: Grant) -> dict[str, str] | None:
    return None if grant.tags is None else dict(grant.tags)
