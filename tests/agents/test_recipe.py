"""The manual's AG-UI routes and page, as printed, on two devices."""

import asyncio
from collections import defaultdict
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Annotated

import httpx
import pytest
from fastapi import Depends, FastAPI, Request

from tests.runs.node_clients import run_client
from tests.support.manual import ROOT, fences
from tests.support.servers import serve_app
from tidegate import Gateway
from tidegate.runs import Runs

pytestmark = pytest.mark.server

RECIPE = {fence.name: fence.text for fence in fences(ROOT / "docs/guides/adapters.md")}
RETENTION = 2


def create_app():
    gateway = Gateway("memory:")
    runs = Runs(gateway, retention=RETENTION, producer_timeout=RETENTION - 0.1)
    threads = defaultdict(dict)
    released = asyncio.Event()

    @asynccontextmanager
    async def lifespan(_):
        async with gateway, runs:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/release")
    async def release():
        released.set()

    async def answer(body):
        question = body.messages[-1].content
        yield "about "
        if question == "hold":
            await released.wait()
        yield question

    async def upsert_message(user_id, thread_id, message, *, overwrite):
        saved = threads[user_id, thread_id]
        if overwrite or message["id"] not in saved:
            saved[message["id"]] = message

    async def load_messages(user_id, thread_id):
        return list(threads[user_id, thread_id].values())

    async def delete_messages(user_id, thread_id):
        del threads[user_id, thread_id]

    names = {
        "app": app,
        "runs": runs,
        "Request": Request,
        "CurrentUser": Annotated[object, Depends(lambda: SimpleNamespace(id=1))],
        "answer": answer,
        "upsert_message": upsert_message,
        "load_messages": load_messages,
        "delete_messages": delete_messages,
    }
    exec(RECIPE["agent_routes.py"], names)
    return app


def list_exchanges(*questions):
    return [text for question in questions for text in (question, f"about {question}")]


def test_a_device_that_was_offline_erases_no_message():
    with serve_app(create_app()) as url, httpx.Client(base_url=url, trust_env=False) as http:
        result = run_client("ag_ui_recipe.mjs", url, RECIPE["thread.js"], RETENTION)
        assert result["shown"] == list_exchanges("one", "two", "three", "four")
        assert result["saved"] == list_exchanges("one", "two", "three", "four", "hold", "five")

        assert http.delete("/threads/thread").status_code == 204
        assert http.get("/threads/thread").json() == []
