"""An application whose workers share nothing. ``KIND`` names what its lifespan enters.

As a program, it enters the same in a child process, and has a ``--workers`` option of its own.
"""

import asyncio
import multiprocessing
import os
import threading
import weakref
from contextlib import asynccontextmanager, nullcontext
from functools import cache

from starlette.applications import Starlette
from starlette.background import BackgroundTask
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
        yield {"news": Channel(), "rooms": {}}


class Room:
    everywhere = {}  # noqa: RUF012

    def __init__(self):
        self.channel = Channel()


weak_channels = weakref.WeakValueDictionary()
find_room = cache(lambda _: Room())
tasks = set()
jobs = []


def stream_own_work(request):
    """Start a producer that outlasts the route, in a thread or in a task."""
    own = request.state.own = Channel()
    own.publish("started")
    try:
        task = asyncio.get_running_loop().create_task(produce(own))
    except RuntimeError:
        threading.Timer(0.2, own.publish_threadsafe, ["done"]).start()
    else:
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        task.get_loop().call_later(0.2, own.publish, "late")
        request.state.reader = own.subscribe()
    return EventStream(own, request, background=BackgroundTask(own.close))


async def produce(own):
    await asyncio.sleep(0.2)
    own.publish("done")


def stream_room(find):
    """Return a route that creates a room at its first use, as a chat does."""
    return lambda request: EventStream(find(request), request)


def build_closure():
    rooms = {}
    return lambda _: rooms.setdefault("a", Room()).channel


async def find_job(request):
    """Stream the job that the previous request has stored, or else an empty channel."""
    try:
        return EventStream(jobs[-1] if jobs else Channel(), request)
    finally:
        jobs.append(Channel())


ROOMS = {
    "class": lambda _: Room.everywhere.setdefault("a", Room()).channel,
    "weak": lambda _: weak_channels.setdefault("a", Channel()),
    "cache": lambda _: find_room("a").channel,
    "closure": build_closure(),
    "state": lambda request: request.state.rooms.setdefault("a", Room()).channel,
}
STREAMS = {
    "request": stream_own_work,
    "lifespan": lambda request: EventStream(request.state.news, request),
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
        Route("/rooms/job", find_job),
        Route("/async/{name}", stream),
        Route("/sync/{name}", stream_from_thread),
        *(Route(f"/rooms/{name}", stream_room(find)) for name, find in ROOMS.items()),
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
