"""Runs beside Flask's contexts: its teardown functions, and an application's own event loop."""

import asyncio

import pytest
import sqlalchemy as sa
from flask import Flask, g, request, stream_with_context

from tests.support.servers import wait_until
from tidegate import Live
from tidegate.integrations import ai_sdk

pytestmark = pytest.mark.slow


@pytest.fixture
def live(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    yield live
    live.close()
    engine.dispose()


def test_teardown_receives_the_failures_of_the_generator_and_of_on_end(live):
    app = Flask(__name__)
    failures = []
    app.teardown_appcontext(lambda error: failures.append(type(error)))

    def answer():
        yield "half"
        raise KeyError

    def save(_status, _message):
        raise ValueError

    @app.post("/")
    def send():
        return ai_sdk.sync.stream(live.runs, request, "chat", answer(), user=1, on_end=save)

    assert "half" in app.test_client().post("/", json={}).text
    wait_until(lambda: {KeyError, ValueError} <= set(failures))


def test_a_source_does_not_tear_down_an_outer_contexts_resources(live):
    app = Flask(__name__)
    closed = []
    app.teardown_appcontext(lambda _: closed.append(g.pop("connection", None)))

    @app.post("/")
    def send():
        source = stream_with_context(g.connection for _ in range(1))
        return live.runs.sync.start("chat", source, user=1).sync.stream(request)

    with app.app_context():
        g.connection = "shared"
        assert "data: shared" in app.test_client().post("/").text
        assert "shared" not in closed
    assert "shared" in closed


def test_a_streamed_body_starts_a_run_while_the_client_preserves_the_context(live):
    app = Flask(__name__)

    @app.post("/")
    @stream_with_context
    def send():
        yield "before "
        live.runs.sync.start("chat", ["word"], user=1)
        yield "after"

    with app.test_client() as client:
        assert client.post("/").text == "before after"


async def test_a_loop_that_already_has_the_runs_serves_a_request(live):
    async def answer():
        yield "word"

    async def start():
        run = await live.runs.start("chat", answer(), user=1)
        return [event.data async for event in run.events()]

    loop = asyncio.get_running_loop()
    app = Flask(__name__)
    app.post("/")(lambda: asyncio.run_coroutine_threadsafe(start(), loop).result(30))
    assert await live.runs.get("chat", user=1) is None
    try:
        response = await asyncio.to_thread(app.test_client().post, "/")
    finally:
        await live._get_service().stop()
    assert "word" in response.json
