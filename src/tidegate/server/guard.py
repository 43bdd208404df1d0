"""Who may call the server: a pure ASGI middleware in front of everything."""

from __future__ import annotations

import hashlib
import hmac
import re
from typing import TYPE_CHECKING, Final

from tidegate.gateway.access.access import is_reading
from tidegate.gateway.access.credentials import bearer_of, ticket_of
from tidegate.gateway.access.grant import Grant
from tidegate.server.hosts import host_of, is_loopback, is_origin, same_host
from tidegate.server.session_access import SessionAuthorizer
from tidegate.stream.requests import GRANT, header_of
from tidegate.stream.responses import error_response

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

    from tidegate.gateway.access.access import Access
    from tidegate.server.settings import ServerSettings

__all__ = [
    "COOKIE",
    "GATEWAY_PATH",
    "METRICS_PATH",
    "OPEN_PATHS",
    "Guard",
    "TokenCheck",
    "may_call",
]

OPEN_PATHS: Final = frozenset({"/healthz", "/readyz", "/login"})
"""What needs no token."""

GATEWAY_PATH: Final = "/v1"
"""Below it are the gateway's routes, which nobody may use unless that was said."""

METRICS_PATH: Final = "/metrics"
"""What a scraper asks for: with the token, as everything, unless it is to be open."""

_EVERYTHING: Final = Grant.everything()
_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f]")
_SAFE_METHODS: Final = frozenset({"GET", "HEAD", "OPTIONS"})

COOKIE: Final = "tidegate_login"
"""The name of the cookie that ``POST /login`` sets."""

_BEARER = re.compile(r"bearer +([^ ]+) *", re.IGNORECASE | re.ASCII)


class Guard:
    """Lets a request through, or answers it.

    Five checks, in this order. On loopback ``Host`` must be a name of this machine:
    otherwise a web page could rebind its own name to this address and read all. Where nothing
    says who may use them, not even ``dev``, the gateway's routes are closed: channels, unlike
    sessions, outlive what made them. With a token a request must bear it, or the cookie that
    stands for it, and may do everything; or it bears something that ``access`` knows. A page of
    another origin may neither use a cookie nor change anything, since browsers send what such a
    page asks for before they keep the answer from it. And for a session ``access`` says what its
    client may do; for a channel the gateway asks it.

    Args:
        app: what to guard.
        settings: what the server was told.
        token: the check of the token, if there is one.
        access: knows what else clients may bear, if they may.
    """

    def __init__(
        self,
        app: ASGIApp,
        settings: ServerSettings,
        token: TokenCheck | None,
        access: Access | None = None,
    ) -> None:
        self._app = app
        self._settings = settings
        self._token = token
        # Properties that read texts; asked for every request they would take 3 µs.
        self._on_loopback = settings.on_loopback
        self._has_access = settings.access.is_set
        self._closed = not settings.is_guarded and not settings.dev
        self._open_paths = OPEN_PATHS | ({METRICS_PATH} if settings.open_metrics else set())
        self._sessions = None
        if access is not None and settings.is_guarded:
            self._sessions = SessionAuthorizer(access, settings.refusal)
        # The last Host that was found to be ours: nearly all who call say the same.
        self._host: str | None = None
        self._named_hosts = {
            host_of(origin.partition("://")[2])
            for origin in settings.allow_origins
            if origin != "*"
        }

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Answer a request: the ASGI face."""
        if scope["type"] != "http":
            await self._app(scope, receive, send)
            return
        refusal = self.refusal(scope)
        if refusal is None and self._sessions is not None and self._needs_authorization(scope):
            refusal = await self._sessions.refusal_of(scope, receive)
        await (self._app if refusal is None else refusal)(scope, receive, send)

    def refusal(self, scope: Scope) -> Response | None:
        """Return how a request is answered that may not go further; ``None``: it may.

        It never waits. What a client of channels may do, the gateway finds out by itself.
        """
        if _CONTROL.search(scope["path"]) is not None:
            # A route's expression passes over a line's end behind it, and no check here does.
            return error_response(400, "invalid_path", "a path has no control characters")
        host = header_of(scope, b"host")
        # Without Host it is no browser, and nobody's name was rebound.
        if self._on_loopback and host is not None and not self._is_ours(host):
            return error_response(
                403,
                "host_not_allowed",
                "this server is bound to loopback and answers to this machine's own names; call "
                f"http://127.0.0.1:{scope['server'][1]}, or name the origin of the proxy in "
                "front with --allow-origin",
            )
        if self._closed and _is_gateway_path(scope["path"]):
            return error_response(
                401,
                "unauthorized",
                "nobody may use the channels of this server until it is started with --token TOKEN "
                "(or TIDEGATE_TOKEN), for those who present it, with [access] in its "
                "configuration, or with --dev, for all on this machine",
                {"www-authenticate": "Bearer"},
            )
        origin = header_of(scope, b"origin")
        foreign = origin is not None and not may_call(self._settings, origin, host or "")
        unsafe = scope["method"] not in _SAFE_METHODS
        if scope["path"] in self._open_paths:
            return _origin_denied() if foreign and unsafe else None
        if self._token is None:
            # No page can have a browser send a header that it does not know itself.
            borne = self._has_access and bearer_of(scope) is not None
            return _origin_denied() if foreign and unsafe and not borne else None
        if self._token.is_bearer(header_of(scope, b"authorization") or ""):
            scope[GRANT] = _EVERYTHING
            return None
        cookies = [value.decode("latin-1") for name, value in scope["headers"] if name == b"cookie"]
        if not any(self._token.is_cookie(value) for value in cookies):
            with_ticket = ticket_of(scope) is not None and is_reading(scope)
            if self._sessions is not None and (self._has_access or with_ticket):
                return None
            return error_response(
                401,
                "unauthorized",
                "this server needs its token: Authorization: Bearer TOKEN, "
                "or in a browser the cookie that POST /login sets",
                {"www-authenticate": "Bearer"},
            )
        if foreign:
            return _origin_denied()
        scope[GRANT] = _EVERYTHING
        return None

    def _needs_authorization(self, scope: Scope) -> bool:
        """Tell whether it is still to be found out what a client may do, and not by the gateway."""
        path = scope["path"]
        return GRANT not in scope and path not in self._open_paths and not _is_gateway_path(path)

    def _is_ours(self, host: str) -> bool:
        if host == self._host:
            return True
        name = host_of(host)
        ours = name is not None and (is_loopback(name) or name in self._named_hosts)
        if ours:
            self._host = host
        return ours


def may_call(settings: ServerSettings, origin: str, host: str) -> bool:
    """Tell whether a page of an origin may change something here, and use cookies."""
    if same_host(origin, host) or origin in settings.allow_origins:
        return True
    if not (settings.dev and is_origin(origin)):
        return False
    return is_loopback(host_of(origin.partition("://")[2]) or "")


def _is_gateway_path(path: str) -> bool:
    return path == GATEWAY_PATH or path.startswith(f"{GATEWAY_PATH}/")


def _origin_denied() -> Response:
    return error_response(
        403,
        "origin_not_allowed",
        "a page of another origin may not do that; name its origin with --allow-origin",
    )


class TokenCheck:
    """Compares what clients present with the token, in constant time.

    Args:
        token: the server's token.
    """

    def __init__(self, token: str) -> None:
        self._digest = _digest(token)
        # Derived: whoever reads the cookie has not got the token. The same after a
        # restart: nobody needs to log in again.
        self.cookie = hmac.new(token.encode(), b"tidegate login cookie 1", "sha256").hexdigest()

    def is_token(self, text: str) -> bool:
        """Tell whether ``text`` is the token."""
        return hmac.compare_digest(_digest(text), self._digest)

    def is_bearer(self, authorization: str) -> bool:
        """Tell whether an ``Authorization`` header bears the token."""
        bearer = _BEARER.fullmatch(authorization)
        return bearer is not None and self.is_token(bearer[1])

    def is_cookie(self, header: str) -> bool:
        """Tell whether a ``Cookie`` header holds the cookie that `cookie` is the value of."""
        # Not by http.cookies: it gives up at the first odd name, and cookies of this
        # machine's other servers, whatever their port, come along with ours.
        pairs = (part.strip().partition("=") for part in header.split(";"))
        return any(
            name == COOKIE and hmac.compare_digest(value.encode(), self.cookie.encode())
            for name, _, value in pairs
        )


def _digest(text: str) -> bytes:
    # Compared as digests: the time taken says nothing about the length either.
    return hashlib.sha256(text.encode("utf-8", "surrogatepass")).digest()
