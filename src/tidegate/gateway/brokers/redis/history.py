"""Combines concurrent history reads into batched script calls."""

from __future__ import annotations

import asyncio
from collections import deque
from itertools import islice
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PAGE_BYTES, Head, HistoryPage
from tidegate.gateway.brokers.redis.layout import decode_entry, to_position, to_stream_id
from tidegate.gateway.position import ZERO

if TYPE_CHECKING:
    from tidegate.gateway.brokers.redis.layout import Partition
    from tidegate.gateway.brokers.redis.router import Router


_BATCH_READS: Final = 64


class _Read(NamedTuple):
    keys: tuple[str, str]
    args: tuple[bytes, bytes, bytes, int]
    reply: asyncio.Future[Any]


class HistoryReader:
    """Keeps one batch per partition in flight, which bounds the replies that Redis buffers."""

    def __init__(self, router: Router) -> None:
        self._router = router
        self._loop = asyncio.get_running_loop()
        self._queues: dict[Partition, deque[_Read]] = {}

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
        queue = self._queues.get(partition)
        if queue is None:
            queue = self._queues[partition] = deque()
            self._router.spawn(self._drain(partition, queue))
        reply = self._loop.create_future()
        args = (command, start, end, max(limit, 0))
        queue.append(_Read(partition.channel_keys(channel), args, reply))
        page = await reply
        if isinstance(page, Exception):
            raise BrokerUnavailable(f"Redis is unavailable: {page}")
        epoch = page[0].decode()
        return HistoryPage(
            publications=[decode_entry(epoch, *page[at : at + 4]) for at in range(3, len(page), 4)],
            head=Head(epoch, to_position(page[1])),
            complete=bool(page[2]),
        )

    def close(self) -> None:
        """Fail the waiting reads."""
        for queue in self._queues.values():
            _fail(queue, BrokerUnavailable("the broker has stopped"))

    async def _drain(self, partition: Partition, queue: deque[_Read]) -> None:
        error = BrokerUnavailable("the read was interrupted")
        try:
            await asyncio.sleep(0)  # An eager task starts before the first read is queued.
            while queue:
                if queue[0].reply.done():
                    queue.popleft()
                    continue
                batch = [one for one in islice(queue, _BATCH_READS) if not one.reply.done()]
                keys = [key for one in batch for key in one.keys]
                args = [arg for one in batch for arg in one.args]
                pages = await self._router.run_script("history", keys, PAGE_BYTES, *args)
                for one, page in zip(batch, pages, strict=False):  # The rest are sent again.
                    if not one.reply.done():
                        one.reply.set_result(page)
        except BrokerUnavailable as failure:
            error = failure
        finally:
            _fail(self._queues.pop(partition), error)


def _fail(queue: deque[_Read], error: BrokerUnavailable) -> None:
    for one in queue:
        if not one.reply.done():
            failure = BrokerUnavailable(str(error))
            failure.__cause__ = error.__cause__
            one.reply.set_exception(failure)
