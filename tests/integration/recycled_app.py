"""An application whose server process is recycled. Its routes report the process's id."""

import asyncio
import os
import socket
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from tidegate.channel import Channel
from tidegate.gateway import Gateway
from tidegate.runs import Runs
from tidegate.stream import STATE_KEY, Drain, EventStream

channel = Channel("news")
gateway = Gateway("memory:", open_to_all=True, per_process=True)
runs = Runs(gateway, shutdown_timeout=float(os.environ.get("SHUTDOWN_TIMEOUT", "20")))


@asynccontextmanager
async def lifespan(_):
    # The listener stands for a metrics port, which stays open. The drain must not be waited for.
    with socket.create_server(("127.0.0.1", 0)):
        async with Drain(seconds=1000, linger_seconds=0) as drain, gateway, runs:
            yield {STATE_KEY: drain}
    print(f"process {os.getpid()} has shut down")  # noqa: T201


app = FastAPI(lifespan=lifespan)


@app.get("/healthz")
async def get_pid() -> int:
    return os.getpid()


@app.get("/stream")
async def stream(request: Request) -> EventStream:
    return EventStream(
        channel, request, per_process=True, heartbeat=1.5, headers={"pid": str(os.getpid())}
    )


async def wait_for_listener_to_close(request):
    while True:
        try:
            _, writer = await asyncio.open_connection(*request.scope["server"])
        except OSError:
            return
        writer.close()
        await asyncio.sleep(0.1)


@app.get("/late")
async def stream_after_a_slow_login(request: Request) -> EventStream:
    print("a login is waiting")  # noqa: T201
    await wait_for_listener_to_close(request)
    return await stream(request)


@app.get("/finite")
async def stream_a_channel_that_ends(request: Request) -> EventStream:
    finite = Channel("finite")

    async def publish():
        await wait_for_listener_to_close(request)
        await asyncio.sleep(1.5)
        finite.publish("note", "last")
        finite.close()

    app.state.publisher = asyncio.create_task(publish())
    return EventStream(finite, request, per_process=True, drain=Drain())


@app.get("/answer")
async def stream_an_answer(request: Request, seconds: float):
    async def generate():
        yield "first"
        await wait_for_listener_to_close(request)
        await asyncio.sleep(seconds)
        yield "last"

    async def save(status, _):
        print(f"the answer is saved as {status}")  # noqa: T201

    run = await runs.start("chat", generate(), user=1, on_end=save)
    return run.stream(request)
