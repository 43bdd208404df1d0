"""fetch-event-source adopts an id before its frame ends. A disconnect in the data loses nothing."""

import json
import re
import subprocess
from contextlib import asynccontextmanager

import pytest
from starlette.applications import Starlette
from starlette.routing import Mount, Route

from tests.integration.followers import NODE, PROGRAMS
from tests.support.servers import serve_app
from tidegate import Gateway
from tidegate.runs import Runs

TEXTS = ["one", "two\nid: forged\n\né€😀", "three"]


@pytest.fixture(scope="module")
def site():
    gateway = Gateway(open_to_all=True, drain_seconds=0, allow_unauthenticated=True)
    runs = Runs(gateway)

    async def answer():
        for text in TEXTS:
            yield text

    async def read_run(request):
        return (await runs.get("answer", user=1)).stream(request)

    @asynccontextmanager
    async def lifespan(_):
        async with gateway, runs:
            for text in TEXTS:
                await gateway.publish("room", "message", text)
            await runs.start("answer", answer(), user=1)
            yield

    routes = [Route("/run", read_run), Mount("/", gateway)]
    with serve_app(Starlette(routes=routes, lifespan=lifespan)) as url:
        yield url


@pytest.mark.parametrize(
    ("path", "last_type", "count"),
    [
        ("/v1/stream?channel=room&from=beginning", "replay_complete", 3),
        ("/v1/stream?channel=room&from=beginning&format=raw", "replay_complete", 3),
        ("/run", "run_finished", 4),
    ],
    ids=["envelope", "raw", "run"],
)
def test_only_a_disconnect_before_a_frames_last_byte_skips_it(site, path, last_type, count):
    command = [NODE, PROGRAMS / "cut_everywhere.mjs", f"{site}{path}", last_type]
    found = json.loads(subprocess.check_output(command, timeout=120))
    stream, cuts = found["stream"], found["cuts"]
    expected = cuts[-1]
    assert len(set(expected)) == len(expected) == count
    # The first frame with an event's id is that event.
    last_bytes = {stream.index(f"\nid: {sent}\n\n") + len(f"\nid: {sent}\n") for sent in expected}
    assert {length for length, received in enumerate(cuts) if received != expected} == last_bytes
    assert not re.search(r"^id: .*\n(?!\n)", stream, re.MULTILINE)
