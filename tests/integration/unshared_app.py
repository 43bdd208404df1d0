"""An application whose workers share nothing. ``KIND`` names what its lifespan enters.

As a program, it enters the same in a child process, and has a ``--workers`` option of its own.
"""

import asyncio
import multiprocessing
import os
from contextlib import asynccontextmanager, nullcontext

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tidegate import Channel, EventStream, Gateway, Sessions

channel = Channel("news")
unentered = Sessions()
unentered.create("news")
own_sessions = Sessions(per_process=True)
own_gateway = Gateway(per_process=True)
KINDS = {"gateway": Gateway, "sessions": Sessions, "": nullcontext}


@asynccontextmanager
async def lifespan(_):
    async with KINDS[os.environ.get("KIND", "")](), own_sessions, own_gateway:
        own_sessions.create("news")
        yield


STREAMS = {
    "channel": lambda request: EventStream(channel, request),
    "unentered": lambda request: unentered.stream("news", request),
    "own-channel": lambda request: EventStream(channel, request, per_process=True),
    "own-session": lambda request: own_sessions.stream("news", request),
    "own-session-channel": lambda request: EventStream(own_sessions.get("news").channel, request),
    "own-gateway": lambda request: EventStream(own_gateway.subscribe("news"), request),
}


def stream_from_thread(request):
    return STREAMS[request.path_params["name"]](request)


async def stream(request):
    return stream_from_thread(request)


app = Starlette(
    routes=[
        Route("/healthz", lambda _: Response()),
        Route("/async/{name}", stream),
        Route("/sync/{name}", stream_from_thread),
    ],
    lifespan=lifespan,
)


def enter_lifespan():
    async def enter():
        async with lifespan(app):
            pass

    asyncio.run(enter())


if __name__ == "__main__":
    child = multiprocessing.Process(target=enter_lifespan)
    child.start()
    child.join(60)
    raise SystemExit(child.exitcode)
