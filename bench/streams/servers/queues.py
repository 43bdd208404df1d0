"""What the programs of the other Python libraries share: a bounded queue for each stream."""

from __future__ import annotations

import asyncio
import sys
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


_WAITING = 256


class Queues:
    """One ``asyncio.Queue`` a stream, as the examples of these libraries have it."""

    def __init__(self) -> None:
        self._channels: dict[str, set[asyncio.Queue[str]]] = {}

    async def listen(self, channel: str) -> AsyncIterator[str]:
        """Yield what is published from now on, until the stream ends."""
        queue: asyncio.Queue[str] = asyncio.Queue(_WAITING)
        queues = self._channels.setdefault(channel, set())
        queues.add(queue)
        try:
            while True:
                yield await queue.get()
        finally:
            queues.discard(queue)

    def publish(self, channel: str, data: str) -> None:
        """Give ``data`` to every stream of the channel; one whose queue is full loses it.

        The load client counts by number, so that a loss is seen.
        """
        for queue in self._channels.get(channel, ()):
            if not queue.full():
                queue.put_nowait(data)


def port_argument() -> int:
    """Read ``--port`` from the command line."""
    return int(sys.argv[sys.argv.index("--port") + 1])
