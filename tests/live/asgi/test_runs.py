"""Runs on the gateway of `Live`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from contextvars import ContextVar

import httpx
import pytest
import sqlalchemy as sa
from fastapi import Depends, FastAPI, Request
from fastapi.testclient import TestClient
from sqlalchemy.orm import Session

from tests.live.helpers import on_sqlite
from tests.live.routes import add_stream, serve
from tests.runs.support import script
from tests.support.servers import wait_until
from tidegate import Live
from tidegate.integrations import ai_sdk
from tidegate.runs import Runs


def build_live(engine, models, **options):
    live = Live(engine, metadata=models.Base.metadata, **options)
    models.Base.metadata.create_all(engine)
    return live


@on_sqlite
@pytest.mark.parametrize("way", ["property", "entered", "not entered", "at startup", "mounted"])
def test_shutdown_waits_for_an_answer(engine, models, way):
    live, saved = build_live(engine, models), []
    runs = Runs(live.gateway) if "entered" in way else live.runs

    async def answer():
        yield "a"
        while live.gateway.run_closers is not None and way != "mounted":  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        yield "b"

    async def save(status, output):
        saved.append((status, output, live.gateway.node.healthy))

    async def ask():
        await runs.start("chat", answer(), user=1, on_end=save)

    @asynccontextmanager
    async def lifespan(_):
        if way == "at startup":
            await ask()
        if way in {"entered", "mounted"}:
            async with runs:
                yield
        else:
            yield

    app = FastAPI(lifespan=lifespan)
    app.post("/ask")(ask)
    if way == "mounted":
        app.mount("/inner", add_stream(live, FastAPI()))
    else:
        add_stream(live, app)
    for _ in range(2):
        with TestClient(app) as client:
            assert way == "at startup" or client.post("/ask").status_code == 200
    assert saved == [("finished", ["a", "b"], True)] * 2


@pytest.mark.slow
@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
def test_a_recycled_worker_saves_an_answer_that_exceeds_shutdown_timeout(engine, models):
    live, saved = build_live(engine, models, runs={"shutdown_timeout": 0.2}), []
    app = add_stream(live, FastAPI())

    async def save(status, output):
        saved.append((status, output))

    @app.post("/ask")
    async def ask():
        await live.runs.start("chat", script("a", 600.0), user=1, on_end=save)

    with serve(app, limit_max_requests=1) as url:
        assert httpx.post(f"{url}/ask", timeout=60).status_code == 200
    assert saved == [("failed", ["a"])]


@on_sqlite
def test_answers_are_refused_until_the_tables_exist(engine, models):
    live = Live(engine, metadata=models.Base.metadata)
    app = add_stream(live, FastAPI())

    @app.post("/ask")
    async def ask(request: Request):
        return await ai_sdk.stream(live.runs, request, "chat", script("Hello"), user=1)

    with TestClient(app) as client:
        assert client.post("/ask").status_code == 503
        models.Base.metadata.create_all(engine)
        assert "Hello" in client.post("/ask").text


@on_sqlite
@pytest.mark.slow
def test_a_login_holds_no_connection_during_an_answer(engine, models):
    live, saved = build_live(engine, models), []
    small = sa.create_engine(engine.url, pool_size=2, max_overflow=0, pool_timeout=20)
    app, together = add_stream(live, FastAPI()), asyncio.Barrier(5)

    def login():
        with Session(small) as session:
            yield session.scalar(sa.select(1))

    async def answer():
        await together.wait()
        yield "Hello"

    async def save(status, _):
        await asyncio.to_thread(lambda: small.connect().close())
        saved.append(status)

    @app.post("/ask/{chat}")
    async def ask(request: Request, chat: str, user: int = Depends(login)):
        return await ai_sdk.stream(live.runs, request, chat, answer(), user=user, on_end=save)

    with serve(app) as url, ThreadPoolExecutor(5) as threads:
        list(threads.map(lambda chat: httpx.post(f"{url}/ask/{chat}", timeout=60), range(5)))
    small.dispose()
    assert saved == ["finished"] * 5


@on_sqlite
@pytest.mark.parametrize("saves", [False, True])
def test_runs_keep_dependencies_for_the_generator(engine, models, saves):
    live, steps, variable = build_live(engine, models), [], ContextVar("test")
    app, runs = add_stream(live, FastAPI()), Runs(live.gateway)

    async def session():
        token = variable.set(1)
        yield
        variable.reset(token)  # fails in another task
        steps.append("released")

    async def answer():
        await asyncio.sleep(0.05)
        steps.append("used")
        yield "Hello"

    async def save(status, _):
        steps.append(status)

    @app.post("/ask", dependencies=[Depends(session)])
    async def ask(request: Request):
        run = await runs.start("chat", answer(), user=1, on_end=save if saves else None)
        return run.stream(request)

    with TestClient(app) as client:
        assert "run_finished" in client.post("/ask").text
    assert steps == ["used", "released", *["finished"] * saves]


@on_sqlite
@pytest.mark.slow
def test_a_run_wakes_the_process_and_keeps_it_awake(engine, models, monkeypatch):
    monkeypatch.setattr("tidegate._internal.activity.SLEEP_AFTER", 0.05)
    live, states = build_live(engine, models), []

    async def answer():
        for _ in range(25):
            states.append(live.gateway.node.activity.awake)
            await asyncio.sleep(0.1)
        yield "done"

    with serve(add_stream(live, FastAPI())) as url:
        wait_until(lambda: not live.gateway.node.activity.awake, 60)
        url.call(lambda: live.runs.start("chat", answer(), user=1))
        wait_until(lambda: not live.gateway.node.activity.awake, 60)
        assert states == [True] * 25
