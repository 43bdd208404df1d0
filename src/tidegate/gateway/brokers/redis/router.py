"""Runs the broker's scripts on the primaries of its partitions."""

from __future__ import annotations

import asyncio
import os
from typing import TYPE_CHECKING, Any

from tidegate.backends.redis.router import RedisRouter
from tidegate.gateway.brokers.redis.layout import Layout, load_script

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Sequence

    from tidegate.backends.redis.client import RedisUrl
    from tidegate.backends.redis.connection import Argument


async def gather_all(calls: Iterable[Awaitable[object]]) -> None:
    """Run calls concurrently, and raise the first error only after all have finished."""
    pending = list(calls)
    if len(pending) == 1:  # the usual case outside Cluster, which needs no task
        await pending[0]
        return
    for result in await asyncio.gather(*pending, return_exceptions=True):
        if isinstance(result, BaseException):
            raise result


class Router(RedisRouter):
    """A running broker's connections and key layout."""

    def __init__(self, url: RedisUrl, timeout: float) -> None:
        self.layout = Layout(url)
        super().__init__(url, [partition.slot for partition in self.layout.partitions], timeout)

    async def run_script(
        self, name: str, keys: Sequence[str | bytes], *args: Argument, write: bool = False
    ) -> Any:
        """Run ``lua/<name>.lua``, passing a new random seed before ``args``."""
        source = load_script(name)
        return await self.evaluate(
            source, keys, os.urandom(16), *args, write=write, replicate=write
        )
