"""Reads heads and history, with few statements for a wave of reconnects.

A read also opens its channel: it creates a missing row, and renews an old row. Renewal skips locked
rows, but creation waits for any transaction that is creating the same channel. Therefore:

- A lone read calls an SQL function that does everything, and may wait for a lock. Only one such
  direct call runs at a time, on a connection of its own.
- Concurrent reads are combined in statements that write nothing, and so wait for no row.
- The channels that these find missing or old are opened together, with a short lock timeout.
- A read whose channel is locked then makes a direct call. It polls instead while another read makes
  one.
- If all reads share one connection, none may wait for a row there. So heads are read with a direct
  call, whose plan is kept, only if the channels are known to exist. Other channels are opened with
  the short lock timeout, and a locked channel is polled.
"""

from __future__ import annotations

import asyncio
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import is_periodic
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PAGE_BYTES, Head, HistoryPage
from tidegate.gateway.brokers.postgres.pool import LOCK_TIMEOUT, read_sqlstate
from tidegate.gateway.brokers.postgres.read_queue import ReadQueue
from tidegate.gateway.brokers.postgres.rows import decode_event
from tidegate.gateway.wire.position import pack

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable, Sequence

    from tidegate.gateway.brokers.postgres.pool import Pool


_HEADS: Final = 2000
_MAX_KNOWN: Final = 20_000
_KNOWN_SECONDS: Final = 3600.0  # a sweep spares a channel for at least a day after it was opened
_USUAL_COMMIT: Final = "50ms"
_NO_WAIT: Final = "1ms"  # a lock_timeout of 0 would wait forever
_LOCK_POLL_SECONDS: Final = 0.25
_SYNTAX_ERROR: Final = "42601"

# These statements name a table, so their plans must not be kept.

# The outer join checks the server even if no channel matches, and then returns a row of nulls.
_READ_HEADS: Final = """
SELECT name, epoch, head FROM @check() LEFT JOIN @channel
ON name = ANY ($1::text[]) AND used + keep / 2 >= date_part('epoch', now())"""
_FIND_CHANNELS: Final = "SELECT name FROM @channel WHERE name = ANY ($1::text[])"
# It inserts in the same order as a publish, and before it renews, so the two cannot deadlock.
_OPEN_CHANNELS: Final = """
WITH created AS (
    INSERT INTO @channel (name)
    SELECT n COLLATE "C" FROM set_config('lock_timeout', $2, true), unnest($1::text[]) n
    WHERE NOT EXISTS (SELECT FROM @channel WHERE name = n)
    ORDER BY 1 ON CONFLICT (name) DO NOTHING RETURNING name, epoch, head
)
SELECT name, epoch, head FROM created
UNION ALL
SELECT name, epoch, head FROM @heads(ARRAY(SELECT name FROM @channel WHERE name = ANY ($1)))"""
# One row per page, of nulls if the channel is missing. Unlike a join, the recursion can stop at the
# byte limit. The directions are integers, because `Session` does not look up the type bool[].
_READ_PAGES: Final = """
WITH RECURSIVE pages (i, bytes, is_old, epoch, pos, prev, attributes, payload) AS (
    SELECT 1, 0::int8, false,
           NULL::text[], NULL::bytea[], NULL::bytea[], NULL::bytea[], NULL::bytea[]
    FROM @check()
    UNION ALL
    SELECT i + 1, page.* FROM pages, LATERAL (
        SELECT bytes + coalesce(sum(length(e.payload) + length(e.attributes) + 512), 0),
               bool_or(c.used + c.keep / 2 < date_part('epoch', now())), array_agg(e.epoch),
               array_agg(e.pos), array_agg(e.prev), array_agg(e.attributes), array_agg(e.payload)
        FROM @channel c, @page(c.name COLLATE "default", ($2::bytea[])[i], ($3::int8[])[i],
                               ($4::int4[])[i] > 0, ($5::int4[])[i], $6)
        AS e (number bigint, ordinal bigint, created float8, channel text,
              epoch text, pos bytea, prev bytea, attributes bytea, payload bytea)
        WHERE c.name = ($1::text[])[i]
    ) page WHERE i <= cardinality($1) AND bytes < $6
) SELECT is_old, epoch, pos, prev, attributes, payload FROM pages WHERE i > 1 ORDER BY i"""


class PageRequest(NamedTuple):
    """The first arguments of ``tidegate_broker_history``."""

    channel: str
    bound: bytes | None
    bound_number: int
    backwards: bool
    max_rows: int


class BatchReader:
    """Makes direct calls on ``direct_pool``, and runs combined statements on ``pool``.

    Attributes:
        queues: the owner runs and closes them.
    """

    def __init__(self, pool: Pool, direct_pool: Pool) -> None:
        self._direct_pool = direct_pool
        self._pool = pool
        open_channels = partial(self._fetch_heads, _OPEN_CHANNELS, [_USUAL_COMMIT])
        open_at_once = partial(self._fetch_heads, _OPEN_CHANNELS, [_NO_WAIT])
        self._heads = ReadQueue(partial(self._fetch_heads, _READ_HEADS, []))
        self._pages = ReadQueue(self._fetch_pages)
        self._unopened = ReadQueue(open_channels, open_at_once)
        self._locked = ReadQueue(open_at_once)
        self._existing = ReadQueue(self._fetch_existing)
        self.queues = self._heads, self._pages, self._unopened, self._locked, self._existing
        self._combined_reads = 0  # in progress
        # The channels that lone reads have opened, and when they all stop counting as known.
        self._known: set[str] = set()
        self._known_until = float("-inf")

    async def read_heads(self, names: list[str]) -> dict[str, Head]:
        """See `Broker.heads`."""
        heads: dict[str, Head] = {}
        while True:  # also repeats a channel that was swept or created by others during the call
            # A periodic check is sent with the process's other checks, which takes a direct call.
            if is_periodic.get() and not self._direct_pool.is_busy:
                heads |= await self._call_heads(names[:_HEADS])
            elif not self._is_idle:
                heads |= await self._combine(self._queue_heads, names[:_HEADS])
            elif names and self._direct_pool.has_one_reader:
                heads |= await self._read_without_blocking(names[:_HEADS])
            else:
                heads |= await self._call_heads(names[:_HEADS])
            if not (names := [name for name in names if name not in heads]):
                return heads

    async def read_page(self, request: PageRequest) -> HistoryPage:
        """See `Broker.history`."""
        if self._is_idle:
            return await self._call_history(request)
        try:
            return await self._combine(self._queue_page, request)
        except BrokerUnavailable as error:
            if read_sqlstate(error) != _SYNTAX_ERROR:
                raise
        # Until `tidegate db upgrade`, an early release's page function takes no list of columns.
        return await self._call_history(request)

    async def has_channel(self, name: str) -> bool:
        """Return whether a channel exists, without creating it."""
        return await self._combine(self._existing.read, name)

    @property
    def _is_idle(self) -> bool:
        return not self._combined_reads and not self._direct_pool.is_busy

    async def _read_without_blocking(self, names: list[str]) -> dict[str, Head]:
        now = monotonic()
        if now >= self._known_until or len(self._known) > _MAX_KNOWN:
            self._known.clear()
            self._known_until = now + _KNOWN_SECONDS
        if self._known.issuperset(names):
            return await self._call_heads(names)
        heads = await self._combine(self._open, names)
        self._known.update(heads)
        return heads

    async def _call_heads(self, names: list[str]) -> dict[str, Head]:
        rows = await self._direct_pool.call("heads", names, columns="name, epoch, head", check=True)
        return _decode_heads(rows)

    async def _call_history(self, request: PageRequest) -> HistoryPage:
        columns = "epoch, pos, prev, attributes, payload"
        return _decode_page(
            await self._direct_pool.call("history", *request, PAGE_BYTES, columns=columns)
        )

    async def _combine[T, R](self, read: Callable[[T], Awaitable[R]], request: T) -> R:
        self._combined_reads += 1
        try:
            async with asyncio.timeout(self._pool.timeout):
                return await read(request)
        except TimeoutError as error:
            raise self._pool.translate(error, sent=True) from error
        finally:
            self._combined_reads -= 1

    async def _queue_heads(self, names: list[str]) -> dict[str, Head]:
        heads = await self._heads.read(names)
        if unopened := [name for name in names if name not in heads]:
            heads |= await self._open(unopened)
        return heads

    async def _queue_page(self, request: PageRequest) -> HistoryPage:
        while True:
            is_old, *columns = await self._pages.read(request)
            exists = is_old is not None
            if is_old or not exists:
                await self._open([request.channel])
            if exists:
                return _decode_page(zip(*columns, strict=True))

    async def _open(self, names: list[str]) -> dict[str, Head]:
        queue = self._unopened
        while True:
            try:
                return await queue.read(names)
            except BrokerUnavailable as error:
                if read_sqlstate(error) != LOCK_TIMEOUT:
                    raise
            if not (self._direct_pool.is_busy or self._direct_pool.has_one_reader):
                return await self._call_heads(names)
            queue = self._locked  # so that it fails no further batch of other channels
            await asyncio.sleep(_LOCK_POLL_SECONDS)

    async def _fetch_heads(
        self, statement: str, arguments: list[str], requests: list[list[str]]
    ) -> list[dict[str, Head]]:
        channels: set[str] = set()
        batch = []
        for names in requests:
            batch.append(names)
            channels.update(names)
            if len(channels) >= _HEADS:
                break
        heads = _decode_heads(await self._pool.fetch(statement, list(channels), *arguments))
        return [{name: heads[name] for name in names if name in heads} for names in batch]

    async def _fetch_existing(self, names: list[str]) -> list[bool]:
        found = {name for (name,) in await self._pool.fetch(_FIND_CHANNELS, names)}
        return [name in found for name in names]

    async def _fetch_pages(self, requests: list[PageRequest]) -> list[Sequence[Any]]:
        return list(await self._pool.fetch(_READ_PAGES, *zip(*requests, strict=True), PAGE_BYTES))


def _decode_heads(rows: Iterable[Sequence[Any]]) -> dict[str, Head]:
    return {name: Head(epoch, pack(head)) for name, epoch, head in rows if name is not None}


def _decode_page(page: Iterable[Sequence[Any]]) -> HistoryPage:
    """Decode the head, the events, and a row of nulls if there are more."""
    (epoch, head, *_), *rows = page
    events = [decode_event(*row) for row in rows if row[0] is not None]
    return HistoryPage(
        publications=events, head=Head(epoch, pack(head)), complete=len(events) == len(rows)
    )
