"""An application that streams sessions from its own routes."""

import asyncio
import subprocess
import sys
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from tidegate import EventStream
from tidegate.sessions import Sessions

sessions = Sessions()


@asynccontextmanager
async def lifespan(_):
    async with sessions:
        yield
        print("the pool has closed", flush=True)  # noqa: T201


app = FastAPI(lifespan=lifespan)


@app.get("/healthz")
async def healthz() -> None:
    pass


@app.get("/ask")
async def ask(request: Request, words: int) -> EventStream:
    async def answer():
        for _ in range(words):
            yield "token", "word"
            await asyncio.sleep(0.1)
        print("the answer is saved", flush=True)  # noqa: T201

    sessions.start("chat", answer(), close=True)
    return EventStream(sessions.get("chat"), request, from_beginning=True)


@app.get("/build/{name}")
async def build(request: Request, name: str) -> EventStream:
    def publish_output(channel):
        command = [sys.executable, "-c", "for line in range(5000): print(line)"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            for line in process.stdout:
                channel.publish_threadsafe("line", line.strip())

    async def job():
        await asyncio.to_thread(publish_output, sessions.get(name).channel)
        yield "done", None

    sessions.start(name, job(), close=True)
    return EventStream(sessions.get(name), request, from_beginning=True, format="raw")
