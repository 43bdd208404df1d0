"""Broadcasting with sse-starlette. Compare with after.py."""

import asyncio
import json
from collections.abc import AsyncIterator

from fastapi import FastAPI
from sse_starlette import EventSourceResponse

queues: set[asyncio.Queue[str]] = set()
app = FastAPI()


@app.post("/prices/{cents}")
async def publish_price(cents: int) -> None:
    for queue in queues:
        queue.put_nowait(json.dumps({"cents": cents}))


@app.get("/prices")
async def stream_prices() -> EventSourceResponse:
    async def generate() -> AsyncIterator[dict[str, str]]:
        queue: asyncio.Queue[str] = asyncio.Queue()
        queues.add(queue)
        try:
            while True:
                yield {"event": "price", "data": await queue.get()}
        finally:
            queues.remove(queue)

    return EventSourceResponse(generate())
