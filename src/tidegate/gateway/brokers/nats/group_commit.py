"""Merges the atomic batches of several channels.

On a stream with one replica, the server creates a temporary file store for every batch.
"""

from __future__ import annotations

import asyncio
from collections import deque
from typing import TYPE_CHECKING, Final

from tidegate.backends.nats.jetstream import Conflict
from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.backends.nats.checkpoints import FencedWriter
    from tidegate.backends.nats.connection import Outgoing
    from tidegate.backends.nats.jetstream import Stream


_MAX_BYTES: Final = 4 * 1024 * 1024


class GroupCommit:
    """Keeps one merged batch in flight. A conflict in any part fails all of its parts."""

    def __init__(self, stream: Stream, fence: FencedWriter | None = None) -> None:
        self._fence = fence
        self._stream = stream
        self._queue: deque[tuple[Sequence[Outgoing], bool, asyncio.Future[int]]] = deque()
        self._running = False

    async def write(self, *messages: Outgoing, merge: bool) -> int:
        """Like `Stream.write`. The caller must be a task that the connection owns."""
        if self._fence is None and (not merge or len(messages) == 1):
            return await self._stream.write(*messages)
        result: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._queue.append((messages, merge, result))
        if not self._running:
            self._running = True
            self._stream.connection.spawn(self._drain())
        return await result

    async def _drain(self) -> None:
        try:
            while self._queue:
                await self._write_next()
        finally:
            self._running = False

    async def _write_next(self) -> None:
        merged: list[Outgoing] = []
        queue, ends, size = self._queue, {}, 0
        while queue and size < _MAX_BYTES:
            messages, merge, result = queue[0]
            if merged and (not merge or len(merged) + len(messages) > self._stream.max_batch):
                break
            queue.popleft()
            merged += messages
            size += sum(len(message.data) for message in messages)
            ends[result] = len(merged)
            if not merge:
                break
        try:
            before = await (self._fence or self._stream).write(*merged) - len(merged)
        except BrokerUnavailable as error:
            failed = list(ends)
            while queue and not isinstance(error, Conflict):
                failed.append(queue.pop()[2])
            for result in failed:
                if not result.done():
                    result.set_exception(error)
        else:
            for result, end in ends.items():
                if not result.done():
                    result.set_result(before + end)
