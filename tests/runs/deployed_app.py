"""A server whose answers last until a file exists, and a task with the same answer."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk
from tidegate.runs import Runs
from tidegate.stream import EventStream

# ruff: noqa: T201 - the tests read the output

gateway = Gateway("memory:", drain_seconds=float(os.environ.get("DRAIN_SECONDS", "0")))
runs = Runs(gateway, shutdown_timeout=float(os.environ.get("SHUTDOWN_TIMEOUT", "60")))


async def answer(*, is_long):
    yield "first"
    while is_long and not Path(os.environ["RELEASE_FILE"]).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)
    yield "last"


async def save(status, _):
    print("saved", status, flush=True)


async def handle(request):
    match request.url.path.split("/")[1:]:
        case ["chat", chat]:
            source = answer(is_long=chat == "long")
            return await ai_sdk.stream(runs, request, chat, source, user=1, on_end=save)
        case ["start"]:
            await runs.start("long", answer(is_long=True), user=1, on_end=save)
        case ["agent"]:
            body = {"threadId": "busy", "runId": "run", "messages": []}
            return await ag_ui.stream(runs, request, body, answer(is_long=True), user=1)
        case ["connect", thread]:
            return await ag_ui.connect(runs, request, thread, user=1)
        case ["follow"]:
            return await ai_sdk.follow(runs, request, "long", user=1)
        case ["news"]:
            return EventStream(gateway.subscribe("news"), request)
    return JSONResponse({"pid": os.getpid(), "draining": gateway.drain.draining})


@asynccontextmanager
async def lifespan(_):
    async with gateway, runs:
        yield
        print("closing the pools", flush=True)


app = Starlette(routes=[Route("/{path:path}", handle, methods=["GET", "POST"])], lifespan=lifespan)


def cancel_all():
    for task in asyncio.all_tasks():
        task.cancel()


async def produce():
    if sys.argv[1] == "cancel":
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, cancel_all)
    async with gateway, runs:
        run = await runs.start("task", answer(is_long=True), user=1, on_end=save)
        print("started", flush=True)
        async for _ in runs.follow("nothing", user=1):
            pass
        print("signalled", flush=True)
        await run.wait()


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.default_int_handler)  # A background job ignores it.
    if sys.argv[1] == "exit":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    with suppress(asyncio.CancelledError):
        asyncio.run(produce())
