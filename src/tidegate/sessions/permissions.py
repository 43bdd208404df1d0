"""What a grant allows on the session routes. Grants name a session as ``session/ID``."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Final, Literal, Protocol, runtime_checkable

from starlette.requests import ClientDisconnect

from tidegate.errors import AccessDenied
from tidegate.sessions.payloads import parse_create
from tidegate.stream.requests import BODY, BadInput, BodyError, read_body

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request


type Right = Literal["subscribe", "publish"]

_PREFIX: Final = "session/"
_CREATE_BYTES: Final = 4096

_ANY_SESSION: Final = "*"
"""Placeholder for an id that is not assigned yet. Only a grant for all sessions matches it."""


@runtime_checkable
class SessionGrant(Protocol):
    """The members of the gateway's `Grant` that sessions use. They do not import the gateway."""

    @property
    def admin(self) -> bool:
        """Whether the client may list all sessions."""

    @property
    def tags(self) -> Mapping[str, str] | None:
        """The tags to which the client is restricted."""

    @property
    def expires(self) -> float | None:
        """The Unix time at which the grant ends."""

    def allows(self, right: Right, name: str) -> bool:
        """Return whether the permission covers ``session/ID``."""


class CombinedGrant:
    """Allows what both the middleware's grant and that of ``authorize`` allow."""

    def __init__(self, *grants: SessionGrant) -> None:
        self._grants = grants
        self.admin = all(grant.admin for grant in grants)
        self.tags = next((grant.tags for grant in grants if grant.tags), None)
        ends = [grant.expires for grant in grants if grant.expires is not None]
        self.expires = min(ends, default=None)

    def __getattr__(self, name: str) -> object:
        """Let the application still read its middleware's grant, such as its ``user``."""
        return getattr(self._grants[0], name)

    def allows(self, right: Right, name: str) -> bool:
        """See `SessionGrant.allows`."""
        return all(grant.allows(right, name) for grant in self._grants)


def check_expiry(grant: SessionGrant) -> None:
    """Raise `AccessDenied` if the grant has expired."""
    if grant.expires is not None and grant.expires <= time.time():
        raise AccessDenied(401, "token_expired", "the credentials have expired; get new ones")


def may_list(grant: SessionGrant, session_id: str) -> bool:
    """Return whether the client may see this session in listings."""
    return grant.admin or grant.allows("subscribe", _PREFIX + session_id)


def check_permission(grant: SessionGrant, right: Right, session_id: str) -> None:
    """Raise `AccessDenied` unless the grant has this permission on the session."""
    if right == "subscribe" and grant.tags:
        error = "credentials restricted to tags cannot read sessions, whose events have no tags"
        raise AccessDenied(403, "access_denied", error)
    name = _PREFIX + session_id
    if not grant.allows(right, name):
        doing = "read" if right == "subscribe" else "publish to"
        shown = "new sessions" if session_id == _ANY_SESSION else ascii(name[:80])[1:-1]
        error = f"the credentials lack permission to {doing} {shown}"
        raise AccessDenied(403, "access_denied", error)


async def check_creation(grant: SessionGrant, request: Request) -> None:
    """Raise `AccessDenied` unless the grant may create the session that the body asks for."""
    check_permission(grant, "publish", await _read_new_id(request, grant))


async def _read_new_id(request: Request, grant: SessionGrant) -> str:
    """Return the session id requested in the body, if it is needed for authorization."""
    if grant.allows("publish", _PREFIX + _ANY_SESSION):
        return _ANY_SESSION
    try:
        body = await read_body(request, _CREATE_BYTES)
        wanted = parse_create(body).session_id
    except BadInput, BodyError, ClientDisconnect:
        # Do not reveal validation errors to an unauthorized client.
        return _ANY_SESSION
    # The body can be read only once, so keep it for the route.
    request.scope[BODY] = body
    return _ANY_SESSION if wanted is None else wanted
