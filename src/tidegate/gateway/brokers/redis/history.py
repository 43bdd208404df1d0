"""Combines concurrent history reads into batched script calls."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PAGE_BYTES, Head, HistoryPage
from tidegate.gateway.brokers.redis.layout import (
    decode_entry,
    load_script,
    to_position,
    to_stream_id,
)
from tidegate.gateway.wire.position import ZERO

if TYPE_CHECKING:
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router


_BATCH_READS: Final = 64


class _Read(NamedTuple):
    keys: list[bytes]
    args: tuple[bytes, bytes, bytes, bytes]
    reply: asyncio.Future[Any]


class HistoryReader:
    """Keeps one batch per partition in flight, which bounds the replies that Redis buffers."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._queues: dict[Partition, deque[_Read]] = {}  # only while a batch is in flight

    async def read(
        self, channel: str, after: str | None, limit: int, *, newest_first: bool
    ) -> HistoryPage:
        """See `Broker.history`."""
        command, start, end = (
            (b"XREVRANGE", b"+", b"-") if newest_first else (b"XRANGE", b"-", b"+")
        )
        if after is not None:
            start = b"(" + to_stream_id(after) if after > ZERO else b"-"
        partition = self._router.layout.locate(channel)
        reply = self._loop.create_future()
        # Encode here, so that an invalid argument fails this read alone.
        keys = [key.encode() for key in partition.channel_keys(channel)]
        read = _Read(keys, (command, start, end, b"%d" % max(limit, 0)), reply)
        if partition in self._queues:
            self._queues[partition].append(read)
        else:
            self._queues[partition] = deque([read])
            self._send(partition, [read])
        page = await reply
        if isinstance(page, BrokerUnavailable):  # a copy, because the batch shares the error
            raise BrokerUnavailable(str(page)) from page.__cause__
        if isinstance(page, Exception):
            raise BrokerUnavailable(f"Redis is unavailable: {page}")
        epoch = page[0].decode()
        return HistoryPage(
            publications=[decode_entry(epoch, *page[at : at + 4]) for at in range(3, len(page), 4)],
            head=Head(epoch, to_position(page[1])),
            complete=bool(page[2]),
        )

    def _send(self, partition: Partition, batch: list[_Read]) -> None:
        keys = [key for read in batch for key in read.keys]
        args = (os.urandom(16), b"%d" % PAGE_BYTES, *[arg for read in batch for arg in read.args])
        done = partial(self._finish, partition, batch)
        self._router.submit(partition.slot, load_script("history"), keys, args, done)

    def _finish(self, partition: Partition, batch: list[_Read], pages: Any) -> None:
        queue = self._queues.pop(partition)
        if isinstance(pages, BrokerUnavailable):
            for read in queue:
                if not read.reply.done():
                    read.reply.set_result(pages)
            return
        # The script stops at its byte limit. Reads without a page stay queued, and are sent again.
        for read, page in zip(batch, pages, strict=False):
            if not read.reply.done():
                read.reply.set_result(page)
        while queue and queue[0].reply.done():
            queue.popleft()
        if queue:
            self._queues[partition] = queue
            self._send(partition, [r for r in islice(queue, _BATCH_READS) if not r.reply.done()])
