"""The authorization webhook and its response cache."""

from __future__ import annotations

import hashlib
import logging
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.claims import grant_of_claims
from tidegate.gateway.access.fetch import FetchFailed
from tidegate.gateway.access.remembered import Remembered
from tidegate.stream.input import header_of

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from tidegate.gateway.access.fetch import Fetcher
    from tidegate.gateway.access.grant import Grant

__all__ = ["NOT_KNOWN", "Webhook"]

_log = logging.getLogger("tidegate.gateway")

NOT_KNOWN: Final = "authorization is temporarily unavailable; retry later"

_REMEMBERED: Final = 2048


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
        self._answers: Remembered[Grant | int] = Remembered(_REMEMBERED)

    def grant_now(self, scope: Mapping[str, Any], channels: Sequence[str]) -> Grant | None:
        """Return the cached grant, if any. A cached denial raises `AccessDenied`."""
        known = self._answers.get(_key_of(scope, channels), self._clock())
        return _refused(known) if isinstance(known, int) else known

    async def grant(self, scope: Mapping[str, Any], channels: Sequence[str]) -> Grant:
        """Call the webhook. A denial, failure or timeout raises `AccessDenied`."""
        question = _borne(scope)
        asked = {"method": scope["method"], "path": scope["path"], "channels": list(channels)}
        try:
            status, body = await self._fetcher.ask(
                "POST", {**asked, **question}, statuses=(200, 401, 403)
            )
            claims = _claims_of(body) if status == 200 else None
        except FetchFailed as error:
            _log.warning("the request to access.webhook failed: %s", error)
            raise AccessDenied(503, "access_unavailable", NOT_KNOWN) from None
        now = self._clock()
        key, until = _key_of(scope, channels), now + self._ttl
        if claims is None:
            self._answers.put(key, status, until)
            return _refused(status)
        grant = grant_of_claims(claims, now=now)
        self._answers.put(key, grant, min(until, grant.expires or until))
        return grant

    async def aclose(self) -> None:
        """Close the connections."""
        await self._fetcher.aclose()


def _claims_of(body: bytes) -> dict[str, Any]:
    try:
        return msgspec.json.decode(body, type=dict[str, Any])
    except (msgspec.DecodeError, RecursionError):
        raise FetchFailed("the response is not a JSON object of claims") from None


def _refused(status: int) -> Grant:
    if status == 401:
        raise AccessDenied(401, "unauthorized", "the credentials are not valid")
    raise AccessDenied(403, "access_denied", "the credentials do not allow this request")


def _borne(scope: Mapping[str, Any]) -> dict[str, str | None]:
    # HTTP/2 may split cookies over several header fields.
    cookies = [value.decode("latin-1") for name, value in scope["headers"] if name == b"cookie"]
    return {
        "authorization": header_of(scope, b"authorization"),
        "cookie": "; ".join(cookies) if cookies else None,
    }


def _key_of(scope: Mapping[str, Any], channels: Sequence[str]) -> bytes:
    borne = _borne(scope)
    asked = [scope["method"], scope["path"], list(channels)]
    return hashlib.sha256(msgspec.json.encode([borne, asked])).digest()
