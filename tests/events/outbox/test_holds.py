"""A row that waits for a retry holds back later rows of its channels, whatever their keys."""

import json

import pytest

from tests.events.outbox.support import live_bus, sqlite_only, to_channels, until_status
from tidegate import Gateway
from tidegate.events.middleware import Middleware
from tidegate.events.transports import LiveTransport


class OneByOne(Middleware):
    """Sends events one by one, and fails those in `failing`. `sent` lists the accepted ones."""

    def __init__(self, *failing):
        self.failing, self.sent = failing, []

    async def around_send(self, transport, frames, send):
        if transport != "live":
            return await send(frames)
        results = []
        for frame in frames:
            n = json.loads(frame.body)["n"]
            results += [OSError("no")] if n in self.failing else await send([frame])
            self.sent += [n] if results[-1] is None else []
        return results


@sqlite_only
@pytest.mark.parametrize("batch_size", [1, 100])
async def test_a_failed_row_holds_later_rows_of_its_channels(url, batch_size):
    """Event 2 waits through event 1, which would fail too. Only event 3 is unrelated."""
    rows = [("a", "b"), ("b", "c"), ("c",), ("d",), ("a",)]
    async with live_bus(url, LiveTransport(), relay=False) as writer:
        for n, channels in enumerate(rows):
            await writer.publish(to_channels(n, *channels), key=str(n))
    gateway, target = Gateway(), OneByOne(0, 1)
    relay = live_bus(url, LiveTransport(gateway), middlewares=[target], batch_size=batch_size)
    async with gateway, relay:
        await until_status(relay, pending=0)
        waiting = [(row.key, row.status, row.attempts > 0) for row in await relay.admin.records()]
        assert waiting == [("0", "failed", True), *((key, "blocked", False) for key in "124")]
        assert target.sent == [3]
        target.failing = ()
        await relay.admin.requeue(status="failed")
        await until_status(relay, backlog=0)
    assert target.sent == [3, 0, 1, 2, 4]
