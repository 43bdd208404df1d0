"""Readers of one stream at different positions. On a bus, only a race leads to that."""

import asyncio
from dataclasses import dataclass

import pytest

from tests.events.transports.durable.support import make_bus, until


@dataclass(eq=False)
class Reader:
    tail: bytes
    stream: str = "orders"
    assigned: bool = True


@pytest.mark.parametrize("tails", [(b"9-0", b"10-0"), (b"10-0", b"9-0")])
async def test_only_the_reader_that_is_behind_is_woken(redis, tails):
    redis.server.command("DEL", "orders")
    for entry_id in "9-0", "10-0":
        redis.server.command("XADD", "orders", entry_id, "field", "value")
    wakeups = {tail: asyncio.Event() for tail in tails}
    async with make_bus(redis, block_timeout=3600, claim_idle=14_400) as bus:
        for tail, wakeup in wakeups.items():
            bus.transports[redis.name]._watcher.watch(Reader(tail), wakeup)
        await until(wakeups[b"9-0"].is_set)
        assert not wakeups[b"10-0"].is_set()
