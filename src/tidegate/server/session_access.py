"""Authorization for session routes. Grants name a session as ``session/ID``."""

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


# Match any suffix, so that routes added later also require a permission.
_ROUTE = re.compile(r"/session/([^/]*)(/.*)?", re.DOTALL)
_READING: Final = {("GET", "/events"), ("HEAD", "/events"), ("POST", "/load")}
_FOR_ADMINS: Final = frozenset({"/metrics"})
_CREATE_BYTES: Final = 4096

_ANY_SESSION: Final = "*"
"""Placeholder for an id that is not assigned yet. Only a grant for all sessions matches it."""


class SessionAuthorizer:
    """Authenticates a request and checks its session permissions."""

    def __init__(self, access: Access, refusal: RefusalForm = "auto") -> None:
        self._access = access
        self._refusal = refusal

    async def refusal_of(self, scope: Scope, receive: Receive) -> Response | None:
        """Return an error response, or store the grant in the scope and return ``None``."""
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
    """Return the required permission and resource name, or ``None`` if no session is named."""
    found = _ROUTE.fullmatch(path)
    if found is None:
        return None
    return "subscribe" if (method, found[2]) in _READING else "publish", SESSION + found[1]


def may_see(request: Request, session_id: str) -> bool:
    """Return whether the client may see this session in listings."""
    grant: Grant | None = request.scope.get(GRANT)
    return grant is None or grant.admin or grant.allows("subscribe", SESSION + session_id)


def _check(grant: Grant, path: str, wanted: tuple[Right, str] | None) -> None:
    if path in _FOR_ADMINS and not grant.admin:
        raise AccessDenied(403, "access_denied", NO_ADMIN)
    if wanted is None:
        return
    right, name = wanted
    if right == "subscribe" and grant.tags:
        error = "credentials restricted to tags cannot read sessions, whose events have no tags"
        raise AccessDenied(403, "access_denied", error)
    if not grant.allows(right, name):
        doing = "read" if right == "subscribe" else "publish to"
        shown = "new sessions" if name == SESSION + _ANY_SESSION else ascii(name[:80])[1:-1]
        error = f"the credentials lack permission to {doing} {shown}"
        raise AccessDenied(403, "access_denied", error)


async def _read_session_id(request: Request, grant: Grant) -> str:
    """Return the session id requested in the body, if it is needed for authorization."""
    if grant.allows("publish", SESSION + _ANY_SESSION):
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
