"""Runs with Django, a Celery worker and fetch-event-source."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import httpx
import pytest
from celery import Celery
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tests.integration.followers import NODE
from tests.runs.support import first_event, node, read
from tests.support.redis_servers import redis_server
from tests.support.servers import serve_app, serve_command
from tidegate import Gateway
from tidegate.runs import Runs
from tidegate.sse import Decoder

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.mark.parametrize(
    ("setup", "protocol"), [("gateway", "httptools"), ("app", "tidegate.stream:DetachProtocol")]
)
def test_django_views_serve_runs(setup, protocol, tmp_path):
    command = f"-m uvicorn tests.runs.django_app:application --port 0 --http {protocol}"
    env = {"SETUP": setup, "DATABASE": str(tmp_path / "db.sqlite3")}
    with (
        serve_command(sys.executable, *command.split(), alive="/saved", env=env) as url,
        httpx.Client(base_url=str(url), timeout=60, trust_env=False) as http,
    ):
        for path in "/start/sync", "/start/async":
            events = Decoder().feed(http.post(path).content)
            assert [event.data for event in events] == ["one", "two", "{}"]
            resumed = http.post(path, headers={"last-event-id": events[0].id})
            assert Decoder().feed(resumed.content) == events[1:]
            assert http.post(path, headers={"last-event-id": events[-1].id}).status_code == 204
        assert http.get("/saved").json() == [["finished", ["one", "two"]]] * 2
        chat = http.post("/chat")
        assert chat.headers["x-vercel-ai-ui-message-stream"] == "v1"
        assert '"two"' in chat.text
        assert chat.text.endswith("[DONE]\n\n")
        assert http.get("/chat").status_code == 204
        with http.stream("GET", "/follow") as chat, http.stream("GET", "/agent/-") as thread:
            announcements = (line for line in chat.iter_lines() if "runId" in line)
            ends = (line for line in thread.iter_lines() if "RUN_FINISHED" in line)
            previous = json.loads(next(announcements).removeprefix("data:"))
            http.post("/chat")
            assert f'"previousRunId":"{previous["runId"]}"' in next(announcements)
            for run_id in "first", "second":
                http.post(f"/agent/{run_id}")
                assert run_id in next(ends)
            url.process.terminate()
            assert [*announcements, *ends] == []
    assert "Traceback" not in url.output


@contextmanager
def run_celery_worker():
    """Yield the broker's URL and a client. The worker gets a warm shutdown."""
    command = "-m celery -A tests.runs.celery_app worker -c 1 --without-mingle --without-gossip"
    with (
        redis_server() as server,
        Celery(broker=server.url, backend=server.url, set_as_current=False) as celery,
        subprocess.Popen(
            [sys.executable, *command.split()],
            cwd=Path(__file__).parents[2],
            env=os.environ | {"RUNS_BROKER": server.url},
        ) as worker,
    ):
        try:
            yield server.url, celery
        finally:
            worker.terminate()
            try:
                worker.wait(60)
            finally:
                worker.kill()


@pytest.mark.backends
async def test_a_celery_task_produces_a_run_that_another_process_reads_and_stops():
    with run_celery_worker() as (url, celery):
        async with node(url) as runs:
            for status in "finished", "stopped":
                result = celery.send_task("generate", (status, status == "stopped"))
                while not (run := await runs.get(status, user=1)):  # noqa: ASYNC110
                    await asyncio.sleep(0.05)
                assert (await first_event(run)).data == "one"
                if status == "stopped":
                    await run.stop()
                else:
                    assert await read(run) == (["one"], None)
                assert await run.wait() == result.get(60) == status
                result.backend = None  # Its finalizer would connect after Redis has stopped.


@pytest.mark.backends
def test_a_warm_shutdown_of_celery_saves_a_synchronous_run(tmp_path):
    with run_celery_worker() as (_, celery):
        result = celery.send_task("start", (str(tmp_path / "answer"),))
        result.get(60)
        result.backend = None
    assert (tmp_path / "answer").read_text() == "finished one two"


def test_a_repeated_post_attaches_to_its_run():
    gateway = Gateway()
    runs, repeated, generations = Runs(gateway), asyncio.Event(), []

    async def answer():
        generations.append(None)
        yield "one"
        await repeated.wait()
        yield "two"

    async def ask(request):
        body = await request.json()
        if request.headers.get("last-event-id"):
            repeated.set()
            run = await runs.get(body["id"], user=1)
        else:
            run = await runs.start(body["id"], answer(), user=1, replace=False)
        return run.stream(request) if run else Response(status_code=410)

    @asynccontextmanager
    async def lifespan(_):
        async with gateway, runs:
            yield

    with serve_app(Starlette(routes=[Route("/", ask, methods=["POST"])], lifespan=lifespan)) as url:
        program = Path(__file__).with_name("repeat_post.mjs")
        output = subprocess.check_output([NODE, program, url], timeout=60)
    assert json.loads(output) == [["message", "one"], ["message", "two"], ["run_finished", "{}"]]
    assert len(generations) == 1
