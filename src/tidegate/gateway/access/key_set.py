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
    """The keys at a URL, by their ``kid``.

    A token that names a key which is not there has them fetched again at once, so that a new key
    counts from its first token on. Whatever clients send, that happens a few times in a row, and
    then once in a pause; what was not used comes back at the same rate. Everybody who waits shares
    one request. Keys are renewed in the background; while the URL does not answer, it is asked once
    in a pause, and the old keys count for a day.

    Args:
        fetcher: asks the URL.
        now: a time in seconds that only grows.
    """

    are_named = True

    def __init__(self, fetcher: Fetcher, *, now: Callable[[], float] = time.monotonic) -> None:
        self._fetcher = fetcher
        self._now = now
        self._keys: dict[str | None, list[Key]] = {}
        self._fetched = float("-inf")
        # When as many requests as there may be in a row can be made again: a bucket of tokens.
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
            # Who goes while he waits does not take the answer from the others.
            await asyncio.shield(self._fetch())
            found = self._find(key_id)
        if not found:
            raise self._missing(self._now())
        return found

    async def aclose(self) -> None:
        """End what is under way, and close the connections."""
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
                503, "access_unavailable", "tokens cannot be verified for now; come back later"
            )
        return AccessDenied(401, "unauthorized", "no key of the issuer has signed the token")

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
            _log.warning("the keys of [access] jwks_url could not be fetched: %s", error)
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
        raise FetchFailed("the answer is no JWKS") from None
    keys: dict[str | None, list[Key]] = {}
    for jwk in document.keys[:_MAX_KEYS]:
        key, key_id = key_of_jwk(jwk), jwk.get("kid")
        if key is not None and (key_id is None or isinstance(key_id, str)):
            keys.setdefault(key_id, []).append(key)
    if not keys:
        raise FetchFailed("the answer has no key that signs tokens")
    return keys
