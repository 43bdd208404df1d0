"""Serves live queries, and reads their results."""

import contextvars
import json
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.support.servers import serve_app
from tidegate import Live, bind
from tidegate.gateway import Grant
from tidegate.stream import DetachProtocol

ROOT = Path(__file__).parents[2]
CLIENT = ROOT / "src/tidegate/web/client/index.js"
TIMEOUT = 60
caller = contextvars.ContextVar("caller", default=None)
on_each_writer = pytest.mark.parametrize("http", ["h11", DetachProtocol])


@contextmanager
def serve(engine, function=None, http="auto", every=None, listener=None, **options):
    app, metadata = FastAPI(), sa.MetaData()
    live = Live(engine, metadata=metadata, broker="memory:", **options)
    metadata.create_all(engine)
    site = SimpleNamespace(value=0, calls=[], sync=live.gateway.sync, gateway=live.gateway)

    def read(key):
        value = site.value
        site.calls.append(key)
        return value() if callable(value) else value

    def change(value, key=1):
        site.value = value
        site.sync.publish(f"list:{key}", "changed", "private")

    query, site.change = live.query("list:{key}", every=every)(function or read), change

    @live.channels(app, "/{key}")
    async def choose(key: int):
        caller.set("ada")
        return Grant(user="ada", subscribe=["user:ada", bind(query, key)])

    with serve_app(app, http=http, listener=listener) as site.url:
        yield site


def receive(frames):
    frame = next(frames)
    return frame["data"]["result"] if frame["type"] == "query_result" else frame["type"]


def poll(url, cursor=""):
    response = httpx.get(f"{url}?tidegate_poll=1", headers={"last-event-id": cursor}, timeout=60)
    lines = response.text.splitlines()
    frames = [json.loads(line[6:]) for line in lines if line.startswith("data: ")]
    results = [frame["data"]["result"] for frame in frames if frame["type"] == "query_result"]
    return results, [cursor, *(line[4:] for line in lines if line.startswith("id: "))][-1]
