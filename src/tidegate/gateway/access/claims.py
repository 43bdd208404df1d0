"""What a token or a webhook claims about a client, and the grant that this makes. Pure."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, Any, Final

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import Grant, id_to_text

if TYPE_CHECKING:
    from collections.abc import Mapping

__all__ = ["CLAIM", "grant_of_claims"]

CLAIM: Final = "tidegate"
"""The claim with the rights: ``{"subscribe": […], "publish": […], "presence": […], …}``."""

_Pattern = Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
_Patterns = Annotated[tuple[_Pattern, ...], msgspec.Meta(max_length=1000)]


class _Rights(msgspec.Struct, forbid_unknown_fields=True):
    """A field that is not known might take something away: it is refused."""

    subscribe: _Patterns = ()
    publish: _Patterns = ()
    presence: _Patterns = ()
    admin: bool = False
    tags: dict[str, str] | None = None


class _Claims(msgspec.Struct):
    sub: str | int | None = None
    jti: str | int | None = None
    exp: float | None = None
    nbf: float | None = None
    tidegate: _Rights = msgspec.field(default_factory=_Rights)


def grant_of_claims(
    claims: Mapping[str, Any], *, now: float, leeway: float = 0.0, token_id: str | None = None
) -> Grant:
    """Make a grant of claims whose origin has been verified.

    Args:
        claims: ``sub``, ``jti``, ``exp`` and ``nbf`` as JSON Web Tokens have them, and `CLAIM`.
        now: the time in seconds since 1970.
        leeway: seconds by which other clocks may be wrong. The grant ends so much later, too:
            who comes back with what has ended his stream is not let in again.
        token_id: what names them if they have no ``jti``.

    Raises:
        AccessDenied: they have expired, do not count yet, or are not what they should be.
    """
    try:
        given = msgspec.convert(claims, _Claims)
    except msgspec.ValidationError as error:
        raise AccessDenied(401, "unauthorized", f"the claims do not fit: {error}") from None
    try:
        msgspec.json.encode(given)
    except UnicodeEncodeError:
        # JSON can say half a character; no answer and no log could.
        raise AccessDenied(401, "unauthorized", "the claims do not fit: no valid text") from None
    expires = None if given.exp is None else given.exp + leeway
    # So that what is no number has expired as well.
    if expires is not None and not expires > now:
        raise AccessDenied(401, "token_expired", "the credentials have expired; get new ones")
    if given.nbf is not None and not given.nbf - leeway <= now:
        raise AccessDenied(401, "unauthorized", "the credentials do not count yet")
    rights = given.tidegate
    return Grant(
        user=id_to_text(given.sub) or None,
        subscribe=rights.subscribe,
        publish=rights.publish,
        presence=rights.presence,
        admin=rights.admin,
        tags=rights.tags or None,
        expires=None if expires is None or math.isinf(expires) else expires,
        token_id=id_to_text(given.jti) or token_id,
    )
