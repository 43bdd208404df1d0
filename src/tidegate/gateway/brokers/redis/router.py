"""Runs the broker's scripts on the primaries of its partitions."""

from __future__ import annotations

import asyncio
import os
import re
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.redis.router import RedisRouter
from tidegate.checkpoints import ChannelNames
from tidegate.gateway.brokers.redis.layout import Layout, load_script

if TYPE_CHECKING:
    from collections.abc import Awaitable, Iterable, Sequence

    from tidegate.backends.redis.client import RedisUrl
    from tidegate.backends.redis.connection import Argument


_SCAN_KEYS: Final = 1000
_SCAN_CURSOR: Final = re.compile(r"([0-9]{1,20}) (.+)")
_META_KEY: Final = re.compile(rb"\{[0-9]+\}:meta:([!-~]+)")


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

    async def scan_channels(self, cursor: str) -> ChannelNames:
        """Return a page of channels. A cursor is that of ``SCAN``, and its primary's address."""
        slots: dict[str, int] = {}  # one for each primary, in an order that a failover keeps
        for slot, (host, port) in self._primaries.items():
            slots.setdefault(f"{host}:{port}", slot)
        primaries = list(slots)
        position = "0"
        primary = primaries[0]
        # A position is valid only on its own server, so the scan starts again after a failover.
        if (parts := _SCAN_CURSOR.fullmatch(cursor)) and parts[2] in slots:
            position, primary = parts.groups()
        prefix = self._url.prefix
        command = "SCAN", position, "MATCH", f"{prefix}{{*}}:meta:*", "COUNT", _SCAN_KEYS
        reached, keys = await self.execute(slots[primary], "read", lambda c: c.call(*command))
        matches = (_META_KEY.fullmatch(key, len(prefix)) for key in keys)
        names = [match[1].decode() for match in matches if match]
        if reached != b"0":
            return ChannelNames(names, f"{reached.decode()} {primary}")
        later = primaries[primaries.index(primary) + 1 :]
        return ChannelNames(names, f"0 {later[0]}" if later else "")
