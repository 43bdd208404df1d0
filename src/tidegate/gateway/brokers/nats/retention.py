"""Frees the storage of all channels: hourly on one node, and at once when the store is full.

Records have no server-side TTL, because NATS keeps the timer of a purged message forever.
"""

from __future__ import annotations

import logging
import time
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple
from urllib.parse import unquote

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import NotExecuted, Outgoing
from tidegate.backends.nats.jetstream import (
    EXPECTED,
    Conflict,
    StoreFull,
    expire_after,
    map_concurrently,
)
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.nats.store import RENEWAL

if TYPE_CHECKING:
    from tidegate.gateway.brokers.nats.records import State
    from tidegate.gateway.brokers.nats.store import ChannelStore


_log = logging.getLogger("tidegate.gateway")

_CHECK_INTERVAL: Final = 1.0
_LEASE_INTERVAL: Final = 30.0
_SWEEP_INTERVAL: Final = 3600.0
_CONCURRENT_CHANNELS: Final = 16


class _Expired(NamedTuple):
    """A channel whose last record holds ``size`` bytes of expired events."""

    size: int
    channel: str
    successor: State
    generation: int


class Retention:
    """Deletes idle channels, expired histories and events beyond ``history_size``."""

    def __init__(self, store: ChannelStore) -> None:
        self._store = store
        self._stream = store.stream
        self._tried_at = time.time()  # the last attempt to take the hourly lease
        self._pause = _CHECK_INTERVAL  # grows with the duration of the last check

    async def start(self) -> None:
        """Start sweeping. A node needs to write when it starts, so free a full store first."""
        with suppress(BrokerUnavailable):
            try:
                await self._stream.check_space()
            except StoreFull:
                await self._sweep()
        connection = self._store.connection
        connection.repeat("NATS retention", self._check, lambda: self._pause, wait_first=True)

    async def _check(self) -> None:
        started = monotonic()
        with suppress(BrokerUnavailable):  # also if another node has the lease
            if self._store.connection.full:
                await self._sweep()
            elif abs(time.time() - self._tried_at) > _LEASE_INTERVAL:
                self._tried_at = time.time()
                if not await self._stream.is_nearly_full():
                    headers = expire_after(_SWEEP_INTERVAL) | {EXPECTED: "0"}
                    await self._stream.write(Outgoing(f"{self._stream.root}.sweep", b"", headers))
                await self._sweep()
        self._pause = min(_CHECK_INTERVAL + monotonic() - started, _LEASE_INTERVAL / 2)

    async def _sweep(self) -> None:
        async for page in self._stream.page_subjects(f"{self._stream.root}.log.*"):
            found = await map_concurrently(self._free, page.items(), _CONCURRENT_CHANNELS)
            await self._compact(sorted(filter(None, found), reverse=True))

    async def _free(self, entry: tuple[str, int]) -> _Expired | None:
        """Free what needs no write, given a log's subject and length."""
        (subject, length) = entry
        store = self._store
        generation = self._stream.generation
        channel = unquote(subject.rpartition(".")[2])
        try:
            last = await store.read(channel)
        except NotExecuted:  # a foreign message must not stop the sweep
            return None
        if last is None:
            return None
        state = last.state
        now = time.time()
        if now > state.written + state.keep + RENEWAL:
            await self._stream.purge(store.subject("snapshot", channel), last.seq, generation)
            await self._stream.purge(subject, last.seq + 1, generation)
            return None
        if length > 1 and state.count > state.count_kept(now):
            await store.trim(channel, last, generation)
        if state.has_expired(now):
            return _Expired(len(last.events), channel, state.follow(last.seq, now), generation)
        return None

    async def _compact(self, channels: list[_Expired]) -> None:
        """Replace last records by empty ones. Without room for that, delete them first."""
        store = self._store
        deleted: list[_Expired] = []
        for expired in channels:
            try:
                await self._write(expired, expired.successor.previous)
            except StoreFull:
                subject = store.subject("log", expired.channel)
                await self._stream.purge(
                    subject, expired.successor.previous + 1, expired.generation
                )
                deleted.append(expired)
            with suppress(StoreFull):
                while deleted:
                    await self._write(deleted[-1], 0)
                    deleted.pop()
        if deleted:
            _log.warning("NATS is full, so %d expired channels start a new epoch", len(deleted))

    async def _write(self, expired: _Expired, expected: int) -> None:
        self._stream.check_generation(expired.generation)
        with suppress(Conflict):  # a concurrent write has the same effect
            await self._store.commit(expired.channel, expired.successor, expected=expected)
