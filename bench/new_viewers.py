"""How long a new viewer waits for a query whose other bindings are all being evaluated again."""

from __future__ import annotations

import os
import statistics
import sys
import tempfile
import time
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

import httpx
import sqlalchemy as sa
from fastapi import FastAPI

from bench.harness import Benchmark, Goal, Options, Report, Table
from tests.support.ports import free_port
from tests.support.servers import serve_command
from tidegate import Live, bind

if TYPE_CHECKING:
    from collections.abc import Iterator

_EVALUATION_SECONDS = 0.02
_TIMEOUT = 60


def create_app() -> Any:
    """Return a site with a personal query. One write changes the results of all users."""
    app = FastAPI()
    metadata = sa.MetaData()
    engine = sa.create_engine(os.environ["DATABASE_URL"])
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)

    @live.query("posts")
    def read_feed(user: int) -> list[float]:
        time.sleep(_EVALUATION_SECONDS)
        return [user, time.time()]

    @live.channels(app, "/feed/{user}")
    async def follow_feed(user: int) -> list[str]:
        return [bind(read_feed, user)]

    @app.post("/posts")
    def add_post() -> None:
        with engine.begin() as connection:
            live.publish(connection, "posts", "added")

    app.get("/about")(lambda: "hello")
    return app


def _wait_for_result(lines: Iterator[str]) -> None:
    if "event: query_result" not in lines:
        raise ConnectionError("a stream has ended")


def _measure(client: httpx.Client, bindings: int, rounds: int) -> tuple[list[float], list[float]]:
    """Return each round's seconds until the new viewer has a result, and until everybody has."""
    firsts = []
    lasts = []
    with ExitStack() as stack:
        viewers = [
            stack.enter_context(client.stream("GET", f"/feed/{user}")).iter_lines()
            for user in range(bindings)
        ]
        for lines in viewers:
            _wait_for_result(lines)
        for new_user in range(bindings, bindings + rounds):
            written = time.monotonic()
            client.post("/posts").raise_for_status()
            time.sleep(0.2)  # until the evaluations are queued
            started = time.monotonic()
            with client.stream("GET", f"/feed/{new_user}") as response:
                _wait_for_result(response.iter_lines())
            firsts.append(time.monotonic() - started)
            for lines in viewers:
                _wait_for_result(lines)
            lasts.append(time.monotonic() - written)
    return firsts, lasts


def _run(options: Options) -> Report:
    bindings = options.size(200, 5)
    port = free_port()
    server = f"uvicorn --factory bench.new_viewers:create_app --no-access-log --port {port}"
    command = sys.executable, "-m", *server.split()
    limits = httpx.Limits(max_connections=None)
    with tempfile.TemporaryDirectory() as folder:
        env = {"DATABASE_URL": f"sqlite:///{folder}/site.db"}
        with (
            serve_command(*command, port=port, alive="/about", env=env) as url,
            httpx.Client(base_url=url, timeout=_TIMEOUT, limits=limits) as client,
        ):
            firsts, lasts = _measure(client, bindings, rounds=options.size(8, 1))
    table = Table(
        f"A new viewer behind {bindings} bindings of {1000 * _EVALUATION_SECONDS:g} ms",
        ["first result, p50, s", "slowest, s", "all others current, p50, s"],
        [[statistics.median(firsts), max(firsts), statistics.median(lasts)]],
    )
    return Report([table], [Goal("seconds until a new viewer has its result", max(firsts), 0.5)])


NEW_VIEWERS = Benchmark("new_viewers", "a live query's first result behind its refreshes", _run)
