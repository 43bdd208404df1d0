"""A server whose answers last until a file exists, and a task with the same answer."""

import asyncio
import os
import signal
import socket
import sys
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk
from tidegate.runs import Runs
from tidegate.stream import EventStream

# ruff: noqa: T201 - the tests read the output

gateway = Gateway(
    "memory:", per_process=True, drain_seconds=float(os.environ.get("DRAIN_SECONDS", "0"))
)
runs = Runs(gateway, shutdown_timeout=float(os.environ.get("SHUTDOWN_TIMEOUT", "60")))


async def answer(*, is_long):
    yield "first"
    while is_long and not Path(os.environ["RELEASE_FILE"]).exists():  # noqa: ASYNC110, ASYNC240
        await asyncio.sleep(0.02)
    yield "last"


async def answer_slowly(seconds):
    for _ in range(seconds * 10):
        yield "word "
        await asyncio.sleep(0.1)


async def save(status, _):
    print(f"saved {status}", flush=True)  # In one write, because processes share the pipe.


async def handle(request):
    match request.url.path.split("/")[1:]:
        case ["chat", chat]:
            source = answer(is_long=chat == "long")
            return await ai_sdk.stream(runs, request, chat, source, user=1, on_end=save)
        case ["timed", chat, seconds]:
            source = answer_slowly(int(seconds))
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


def chain_own_handler():
    previous = signal.getsignal(signal.SIGTERM)

    def handler(number, frame):
        print("own handler", flush=True)
        previous(number, frame)

    signal.signal(signal.SIGTERM, handler)


@asynccontextmanager
async def lifespan(_):
    if "OWN_HANDLER" in os.environ:
        chain_own_handler()
    async with gateway, runs:
        yield
        print("closing the pools", flush=True)


app = Starlette(routes=[Route("/{path:path}", handle, methods=["GET", "POST"])], lifespan=lifespan)


def cancel_all():
    for task in asyncio.all_tasks():
        task.cancel()


async def produce():
    if sys.argv[1] in {"cancel", "cancel-listening"}:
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
    with ExitStack() as stack, suppress(asyncio.CancelledError):
        if sys.argv[1] == "cancel-listening":  # as for Prometheus
            stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        asyncio.run(produce())
