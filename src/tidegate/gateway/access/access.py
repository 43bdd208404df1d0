"""`Access`: whatever a request bears, and the grant that it stands for."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Final, Self

from starlette.requests import Request

from tidegate.errors import AccessDenied
from tidegate.gateway.access.api_keys import ApiKeys
from tidegate.gateway.access.credentials import bearer_of, cookie_of, ticket_of
from tidegate.gateway.access.grant import Grant
from tidegate.gateway.access.revocation import Revocations
from tidegate.gateway.access.webhook import NOT_KNOWN
from tidegate.stream.input import GRANT, RECHECK, header_of

if TYPE_CHECKING:
    from starlette.types import Scope

    from tidegate.gateway.access.tickets import Tickets
    from tidegate.gateway.access.tokens import TokenVerifier
    from tidegate.gateway.access.webhook import Webhook

__all__ = [
    "COOKIE",
    "Access",
    "Authorize",
    "MayCall",
    "NoCredentials",
    "is_own_origin",
    "is_reading",
]

_log = logging.getLogger("tidegate.gateway")

COOKIE: Final = "tidegate_token"
"""The cookie that may bear a token, unless another one is configured."""

Authorize = Callable[[Request, Sequence[str]], Awaitable[Grant | None]]
"""Says what a request may do that names some channels; ``None``: who sent it is not known."""

MayCall = Callable[[str, str], bool]
"""Tells whether pages of an origin may use the cookies of a host."""

_SECONDS: Final = 10.0
_READING: Final = frozenset({"GET", "HEAD"})
_EVERYTHING: Final = Grant.everything()


class NoCredentials(AccessDenied):
    """The request bears nothing that says who sent it."""

    def __init__(self) -> None:
        super().__init__(
            401,
            "unauthorized",
            "this needs credentials: Authorization: Bearer TOKEN, or for an EventSource a ticket",
        )


class Access:
    """Says what each request may do. An async context manager, of one event loop.

    The first of these that a request has something for decides: the ``Authorization`` header, by
    API keys and tokens; a ticket, where something is read; the cookie; ``authorize``; the webhook.
    Credentials that are not valid are refused, also where nobody needs any.

    Args:
        tickets: makes and reads tickets.
        tokens: verifies JSON Web Tokens.
        api_keys: the keys of back ends.
        authorize: a callable that is asked about each request.
        webhook: likewise, over HTTP.
        everyone: who bears nothing may do everything.
        cookie: the name of the one that may bear a token.
        may_call: whether a page of another origin may use that; by default only the host's own.
        clock: the time in seconds since 1970.

    Attributes:
        revocations: the revoked tokens and users.
        leeway: seconds for which a token is still accepted after its ``exp``.
        warn_if_open: log a warning on the next request that is admitted without credentials.
    """

    def __init__(
        self,
        tickets: Tickets,
        *,
        tokens: TokenVerifier | None = None,
        api_keys: ApiKeys | None = None,
        authorize: Authorize | None = None,
        webhook: Webhook | None = None,
        everyone: bool = False,
        cookie: str = COOKIE,
        may_call: MayCall | None = None,
        clock: Callable[[], float] = time.time,
    ) -> None:
        self.tickets = tickets
        self._tokens = tokens
        self._api_keys = ApiKeys(()) if api_keys is None else api_keys
        self._authorize = authorize
        self._webhook = webhook
        self._everyone = everyone
        self._cookie = cookie
        self._may_call = is_own_origin if may_call is None else may_call
        self._clock = clock
        self._knows_bearers = api_keys is not None and authorize is None and webhook is None
        self.revocations = Revocations(clock=clock)
        self.leeway = 0.0 if tokens is None else tokens.leeway
        self.warn_if_open = False

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        for part in (self._tokens, self._webhook):
            if part is not None:
                await part.aclose()

    def grant_now(self, scope: Scope, channels: Sequence[str] | None = ()) -> Grant | None:
        """Return what a request may do; ``None``: that is not known without waiting.

        Args:
            scope: the request's. What stands there as `GRANT` goes before all else.
            channels: what it names; sessions as ``session/ID``. ``None``: that is not known yet.

        Raises:
            AccessDenied: its credentials do not count, or `NoCredentials`.
        """
        grant: Grant | None = scope.get(GRANT)
        if grant is None:
            grant = self._find_now(scope, channels)
        return None if grant is None else self._given(scope, grant)

    async def grant(self, request: Request, channels: Sequence[str] = ()) -> Grant:
        """Return what a request may do; bounded in time.

        Raises:
            AccessDenied: as `grant_now` does, or it cannot be found out for now.
        """
        scope = request.scope
        grant = self.grant_now(scope, channels)
        if grant is not None:
            return grant
        token = None if self._tokens is None else bearer_of(scope) or cookie_of(scope, self._cookie)
        if self._tokens is not None and token is not None:
            return self._given(scope, await self._tokens.grant(token))
        if self._authorize is not None:
            return self._given(scope, await _asked(self._authorize, request, channels))
        assert self._webhook is not None  # noqa: S101 - nothing else has to wait
        return self._given(scope, await self._webhook.grant(scope, channels))

    def make_ticket(self, grant: Grant, channels: Sequence[str], ttl: float) -> tuple[str, int]:
        """Make a ticket for channels that a grant may read.

        Returns:
            The ticket, and when it ends: after ``ttl`` seconds, and never after the grant.
        """
        ends = self._clock() + ttl
        ends = int(ends if grant.expires is None else min(ends, grant.expires))
        return self.tickets.make(grant, channels, ends), ends

    def _find_now(self, scope: Scope, channels: Sequence[str] | None) -> Grant | None:
        bearer = bearer_of(scope)
        if bearer is not None:
            known = self._api_keys.grant_of(bearer)
            if known is not None:
                return known
            if self._tokens is not None:
                return self._tokens.grant_now(bearer)
            if self._knows_bearers:
                raise AccessDenied(401, "unauthorized", "that is no key of this server")
        ticket = ticket_of(scope)
        if ticket is not None and is_reading(scope):
            return self.tickets.grant_of(ticket, self._clock())
        cookie = None if self._tokens is None else cookie_of(scope, self._cookie)
        if cookie is not None and self._tokens is not None:
            self._check_origin(scope)
            return self._tokens.grant_now(cookie)
        if self._authorize is not None or self._webhook is not None:
            # Either may go by a cookie, and only they know which.
            if scope["method"] not in _READING and header_of(scope, b"cookie") is not None:
                self._check_origin(scope)
            if self._webhook is None or self._authorize is not None:
                return None
            return None if channels is None else self._webhook.grant_now(scope, channels)
        if self._everyone:
            if self.warn_if_open:
                self.warn_if_open = False
                _log.warning(
                    "SECURITY: this Gateway has no authorization. Anyone who can reach its routes "
                    "can read, publish, delete history and revoke users. Pass authorize=... or "
                    "configure [access], or pass allow_unauthenticated=True if your application "
                    "protects the routes itself."
                )
            return _EVERYTHING
        raise NoCredentials

    def _given(self, scope: Scope, grant: Grant) -> Grant:
        """Return a grant that counts, also when the body of its request has come."""
        self._check(grant)
        if scope["method"] not in _READING:
            scope[RECHECK] = partial(self._check, grant)
        return grant

    def _check(self, grant: Grant) -> None:
        if grant.expires is not None and grant.expires <= self._clock():
            raise AccessDenied(401, "token_expired", "the credentials have expired; get new ones")
        if self.revocations.is_revoked(grant):
            raise AccessDenied(403, "revoked", "the credentials were revoked")

    def _check_origin(self, scope: Scope) -> None:
        """Browsers send cookies along with what any page asks for."""
        origin = header_of(scope, b"origin")
        if origin is not None and not self._may_call(origin, header_of(scope, b"host") or ""):
            raise AccessDenied(
                403, "origin_not_allowed", "a page of another origin may not use cookies here"
            )


async def _asked(authorize: Authorize, request: Request, channels: Sequence[str]) -> Grant:
    """Ask a callable of the user's. What goes wrong there lets nobody in."""
    try:
        async with asyncio.timeout(_SECONDS):
            grant: object = await authorize(request, channels)
    except AccessDenied:
        raise
    except Exception:  # noqa: BLE001 - a user's code
        _log.exception("authorize failed")
        raise AccessDenied(503, "access_unavailable", NOT_KNOWN) from None
    if grant is None:
        raise NoCredentials
    if not isinstance(grant, Grant):
        _log.error("authorize returned neither a Grant nor None, but %s", type(grant).__name__)
        raise AccessDenied(503, "access_unavailable", NOT_KNOWN)
    return grant


def is_reading(scope: Scope) -> bool:
    """Tell whether a ticket is of use: it opens streams, and neither changes nor buys anything."""
    return scope["method"] in _READING or scope["path"].endswith("/v1/stream")


def is_own_origin(origin: str, host: str) -> bool:
    """Tell whether a page of an origin came from a host."""
    # Browsers write both alike, a default port in neither.
    return origin.partition("://")[2] == host
