"""FastAPI's own Server-Sent Events, under uvicorn with uvloop and httptools."""

from collections.abc import AsyncIterable

import uvicorn
from fastapi import FastAPI, Request, Response
from fastapi.sse import EventSourceResponse, ServerSentEvent

from bench.streams.servers.queues import Queues, port_argument

app = FastAPI()
_queues = Queues()


@app.get("/events", response_class=EventSourceResponse)
async def events(c: str) -> AsyncIterable[ServerSentEvent]:
    async for data in _queues.listen(c):
        yield ServerSentEvent(raw_data=data)


@app.post("/pub", status_code=204)
async def publish(c: str, request: Request) -> Response:
    _queues.publish(c, (await request.body()).decode())
    return Response(status_code=204)


@app.get("/ping", status_code=204)
async def ping() -> Response:
    return Response(status_code=204)


if __name__ == "__main__":
    uvicorn.run(
        app,
        port=port_argument(),
        loop="uvloop",
        http="httptools",
        access_log=False,
        log_level="warning",
    )
