"""granian's own interface, RSGI: one worker with one thread of its runtime, and uvloop."""

from __future__ import annotations

from typing import Any

from bench.streams.servers.queues import Queues

_queues = Queues()
_HEADERS = [("content-type", "text/event-stream"), ("cache-control", "no-store")]


async def app(scope: Any, protocol: Any) -> None:
    channel = scope.query_string.removeprefix("c=")
    if scope.path == "/events":
        writer = protocol.writer(200, _HEADERS)
        # The head goes out with the first bytes.
        await writer.write_str(": open\n\n")
        async for data in _queues.listen(channel):
            await writer.write_str(f"data: {data}\n\n")
    elif scope.path == "/pub":
        _queues.publish(channel, (await protocol.read()).decode())
        protocol.write(204, [])
    else:
        protocol.write(204, [])
