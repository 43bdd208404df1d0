"""The authorization webhook and its response cache."""

from __future__ import annotations

import hashlib
import logging
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.cache import TTLCache
from tidegate.gateway.access.fetch import FetchFailed
from tidegate.gateway.access.grant import parse_claims
from tidegate.stream.requests import header_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from tidegate.gateway.access.fetch import Fetcher
    from tidegate.gateway.access.grant import Grant


_log = logging.getLogger("tidegate.gateway")

UNAVAILABLE: Final = "authorization is temporarily unavailable; retry later"

_CACHE_SIZE: Final = 2048


class Webhook:
    """Authorizes a request by POSTing its credentials and channels to the application.

    The response is 200 with JWT-style claims, 401 or 403. Anything else fails closed and tells the
    client to retry. Grants and denials are cached for ``ttl`` seconds, or until an earlier ``exp``.
    """

    def __init__(
        self, fetcher: Fetcher, *, ttl: float, clock: Callable[[], float] = time.time
    ) -> None:
        self._fetcher = fetcher
        self._ttl = ttl
        self._clock = clock
        self._cache: TTLCache[Grant | int] = TTLCache(_CACHE_SIZE)

    def grant_now(self, scope: Mapping[str, Any], channels: Sequence[str]) -> Grant | None:
        """Return the cached grant, if any. A cached denial raises `AccessDenied`."""
        known = self._cache.get(_cache_key(scope, channels), self._clock())
        return _raise_denial(known) if isinstance(known, int) else known

    async def grant(self, scope: Mapping[str, Any], channels: Sequence[str]) -> Grant:
        """Call the webhook. A denial, failure or timeout raises `AccessDenied`."""
        credentials = _extract_credentials(scope)
        requested = {"method": scope["method"], "path": scope["path"], "channels": list(channels)}
        try:
            status, body = await self._fetcher.request(
                "POST", {**requested, **credentials}, statuses=(200, 401, 403)
            )
            claims = _parse_claims(body) if status == 200 else None
        except FetchFailed as error:
            _log.warning("the request to access.webhook failed: %s", error)
            raise AccessDenied(503, "access_unavailable", UNAVAILABLE) from None
        now = self._clock()
        key = _cache_key(scope, channels)
        until = now + self._ttl
        if claims is None:
            self._cache.put(key, status, until)
            return _raise_denial(status)
        grant = parse_claims(claims, now=now)
        self._cache.put(key, grant, min(until, grant.expires or until))
        return grant

    async def aclose(self) -> None:
        """Close the connections."""
        await self._fetcher.aclose()


def _parse_claims(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(body, type=dict[str, Any])
    except msgspec.DecodeError, RecursionError:
        raise FetchFailed("the response is not a JSON object of claims") from None


def _raise_denial(status: int) -> Grant:
    if status == 401:
        raise AccessDenied(401, "unauthorized", "the credentials are not valid")
    raise AccessDenied(403, "access_denied", "the credentials do not allow this request")


def _extract_credentials(scope: Mapping[str, Any]) -> dict[str, str | None]:
    # HTTP/2 may split cookies over several header fields.
    cookies = [value.decode("latin-1") for name, value in scope["headers"] if name == b"cookie"]
    return {
        "authorization": header_of(scope, b"authorization"),
        "cookie": "; ".join(cookies) if cookies else None,
    }


def _cache_key(scope: Mapping[str, Any], channels: Sequence[str]) -> bytes:
    credentials = _extract_credentials(scope)
    requested = [scope["method"], scope["path"], list(channels)]
    return hashlib.sha256(msgspec.json.encode([credentials, requested])).digest()
