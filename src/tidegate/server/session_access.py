"""What a client needs to use sessions: rights by route, with the names ``session/ID``."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Final

from starlette.requests import ClientDisconnect, Request

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import SESSION
from tidegate.gateway.access.policy import NO_ADMIN, denial_response
from tidegate.sessions.payloads import parse_create
from tidegate.stream.requests import BODY, GRANT, BadInput, BodyError, read_body

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import Receive, Scope

    from tidegate.gateway.access.access import Access
    from tidegate.gateway.access.grant import Grant, Right
    from tidegate.stream.responses import RefusalForm

__all__ = ["SessionAuthorizer", "may_see", "required_permission"]

# With whatever comes behind the name: a route that nobody thought of here needs a right too.
_ROUTE = re.compile(r"/session/([^/]*)(/.*)?", re.DOTALL)
_READING: Final = {("GET", "/events"), ("HEAD", "/events"), ("POST", "/load")}
_FOR_ADMINS: Final = frozenset({"/metrics"})
_CREATE_BYTES: Final = 4096

_ANY_SESSION: Final = "*"
"""A name that only a pattern for all sessions means: of one that gets its name later."""


class SessionAuthorizer:
    """Asks who a client is, and whether he may do what he asks for.

    Args:
        access: knows who he is.
        refusal: how a stream is refused.
    """

    def __init__(self, access: Access, refusal: RefusalForm = "auto") -> None:
        self._access = access
        self._refusal = refusal

    async def refusal_of(self, scope: Scope, receive: Receive) -> Response | None:
        """Return how a request is answered that may not go further; ``None``: it may.

        Then the scope has the client's grant, for who answers it.
        """
        request = Request(scope, receive)
        wanted = required_permission(scope["method"], scope["path"])
        names = () if wanted is None else (wanted[1],)
        try:
            grant = await self._access.grant(request, names)
            if (scope["method"], scope["path"]) == ("POST", "/session"):
                wanted = "publish", SESSION + await _read_session_id(request, grant)
            _check(grant, scope["path"], wanted)
        except AccessDenied as denied:
            return denial_response(denied, scope, form=self._refusal)
        scope[GRANT] = grant
        return None


def required_permission(method: str, path: str) -> tuple[Right, str] | None:
    """Return what a route of one session needs, and the session's name as grants have it.

    Returns:
        ``None``: it is no path of one session.
    """
    found = _ROUTE.fullmatch(path)
    if found is None:
        return None
    return "subscribe" if (method, found[2]) in _READING else "publish", SESSION + found[1]


def may_see(request: Request, session_id: str) -> bool:
    """Tell whether the client of a request is told that there is a session."""
    grant: Grant | None = request.scope.get(GRANT)
    return grant is None or grant.admin or grant.allows("subscribe", SESSION + session_id)


def _check(grant: Grant, path: str, wanted: tuple[Right, str] | None) -> None:
    if path in _FOR_ADMINS and not grant.admin:
        raise AccessDenied(403, "access_denied", NO_ADMIN)
    if wanted is None:
        return
    right, name = wanted
    if right == "subscribe" and grant.tags:
        error = "the credentials are for events with some tags, which those of sessions have not"
        raise AccessDenied(403, "access_denied", error)
    if not grant.allows(right, name):
        doing = "read" if right == "subscribe" else "publish to"
        shown = "new sessions" if name == SESSION + _ANY_SESSION else ascii(name[:80])[1:-1]
        error = f"the credentials do not allow to {doing} {shown}"
        raise AccessDenied(403, "access_denied", error)


async def _read_session_id(request: Request, grant: Grant) -> str:
    """Return the id that a new session is to have, which stands in the body."""
    if grant.allows("publish", SESSION + _ANY_SESSION):
        return _ANY_SESSION
    try:
        body = await read_body(request, _CREATE_BYTES)
        wanted = parse_create(body).session_id
    except (BadInput, BodyError, ClientDisconnect):
        # Who may make none does not hear what is wrong with his.
        return _ANY_SESSION
    # It can be read but once.
    request.scope[BODY] = body
    return _ANY_SESSION if wanted is None else wanted
