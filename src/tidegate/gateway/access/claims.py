"""What a token or a webhook claims about a client, and the grant that this makes."""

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
"""The permissions claim: ``{"subscribe": […], "publish": […], "presence": […], …}``."""

_Pattern = Annotated[str, msgspec.Meta(min_length=1, max_length=256)]
_Patterns = Annotated[tuple[_Pattern, ...], msgspec.Meta(max_length=1000)]


class _Rights(msgspec.Struct, forbid_unknown_fields=True):
    """Unknown fields are rejected because they might be meant as restrictions."""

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
    """Build a grant from the verified claims of a JWT or webhook.

    Args:
        claims: the standard ``sub``, ``jti``, ``exp`` and ``nbf``, and `CLAIM`.
        now: Unix time.
        leeway: tolerated clock skew in seconds. It also extends the grant, so a client whose stream
            expired cannot reconnect with the same token.
        token_id: used if there is no ``jti``.

    Raises:
        AccessDenied: the claims are expired, not yet valid or malformed.
    """
    try:
        given = msgspec.convert(claims, _Claims)
    except msgspec.ValidationError as error:
        raise AccessDenied(401, "unauthorized", f"invalid claims: {error}") from None
    try:
        msgspec.json.encode(given)
    except UnicodeEncodeError:
        # JSON allows lone surrogates, which responses and logs cannot encode.
        raise AccessDenied(401, "unauthorized", "invalid claims: malformed Unicode") from None
    expires = None if given.exp is None else given.exp + leeway
    # Negated so that NaN is treated as expired.
    if expires is not None and not expires > now:
        raise AccessDenied(401, "token_expired", "the credentials have expired; get new ones")
    if given.nbf is not None and not given.nbf - leeway <= now:
        raise AccessDenied(401, "unauthorized", "the credentials are not valid yet")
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
