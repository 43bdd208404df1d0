"""The keys of a JWKS URL: fetched when needed, kept, and fetched anew when they change."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate.errors import AccessDenied
from tidegate.gateway.access.fetch import FetchFailed
from tidegate.gateway.access.keys import Key, key_of_jwk

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.gateway.access.fetch import Fetcher

__all__ = ["KeySet"]

_log = logging.getLogger("tidegate.gateway")

_FRESH_SECONDS: Final = 600.0
_STALE_SECONDS: Final = 86400.0
_PAUSE_SECONDS: Final = 10.0
_AT_ONCE: Final = 5
_MAX_KEYS: Final = 64


class _Document(msgspec.Struct):
    keys: list[dict[str, Any]]


class KeySet:
    """Caches the keys of a JWKS URL by ``kid``.

    An unknown ``kid`` triggers a fetch, so a rotated key works from its first token. A token bucket
    limits fetches to a burst of 5, then one per 10 s, and concurrent lookups share one request.
    Keys are refreshed in the background. While the URL fails, it is retried at most every 10 s and
    cached keys stay valid for a day.
    """

    are_named = True

    def __init__(self, fetcher: Fetcher, *, now: Callable[[], float] = time.monotonic) -> None:
        self._fetcher = fetcher
        self._now = now
        self._keys: dict[str | None, list[Key]] = {}
        self._fetched = float("-inf")
        # The time at which the token bucket is full again.
        self._rested = float("-inf")
        self._task: asyncio.Task[None] | None = None
        self._body = b""
        self._fetch_failed = False
        self.changes = 0

    def find_now(self, key_id: str | None) -> Sequence[Key] | None:
        """See `Keys.find_now`."""
        now = self._now()
        found = self._find(key_id)
        may_ask = now >= self._rested - (_AT_ONCE - 1) * _PAUSE_SECONDS
        if found:
            if may_ask and now >= self._fetched + _FRESH_SECONDS:
                self._fetch()
            return found
        if may_ask or self._task is not None:
            return None
        raise self._missing(now)

    async def find(self, key_id: str | None) -> Sequence[Key]:
        """See `Keys.find`."""
        found = self.find_now(key_id)
        if found is None:
            # Cancelling one waiter must not cancel the shared fetch.
            await asyncio.shield(self._fetch())
            found = self._find(key_id)
        if not found:
            raise self._missing(self._now())
        return found

    async def aclose(self) -> None:
        """Cancel any fetch and close the connections."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])
        await self._fetcher.aclose()

    def _find(self, key_id: str | None) -> list[Key]:
        if self._now() >= self._fetched + _STALE_SECONDS:
            return []
        if key_id is not None:
            return self._keys.get(key_id, [])
        return [key for keys in self._keys.values() for key in keys]

    def _missing(self, now: float) -> AccessDenied:
        if self._fetch_failed or now >= self._fetched + _STALE_SECONDS:
            return AccessDenied(
                503, "access_unavailable", "the issuer's keys are unavailable; retry later"
            )
        return AccessDenied(
            401, "unauthorized", "the token was not signed by any of the issuer's keys"
        )

    def _fetch(self) -> asyncio.Task[None]:
        if self._task is None:
            self._rested = max(self._rested, self._now()) + _PAUSE_SECONDS
            self._task = asyncio.get_running_loop().create_task(self._renew(), name="JWKS")
            self._task.add_done_callback(self._done)
        return self._task

    def _done(self, _: asyncio.Task[None]) -> None:
        self._task = None

    async def _renew(self) -> None:
        try:
            _, body = await self._fetcher.ask("GET")
            keys = _read(body)
        except FetchFailed as error:
            _log.warning("cannot fetch keys from access.jwks_url: %s", error)
            self._rested = self._now() + _AT_ONCE * _PAUSE_SECONDS
            self._fetch_failed = True
            return
        self._fetch_failed = False
        if body != self._body:
            self._body = body
            self.changes += 1
        self._keys = keys
        self._fetched = self._now()


def _read(body: bytes) -> dict[str | None, list[Key]]:
    try:
        document = msgspec.json.decode(body, type=_Document)
    except (msgspec.DecodeError, RecursionError):
        raise FetchFailed("the response is not a JWKS") from None
    keys: dict[str | None, list[Key]] = {}
    for jwk in document.keys[:_MAX_KEYS]:
        key, key_id = key_of_jwk(jwk), jwk.get("kid")
        if key is not None and (key_id is None or isinstance(key_id, str)):
            keys.setdefault(key_id, []).append(key)
    if not keys:
        raise FetchFailed("the response has no usable signing key")
    return keys
