"""What many viewers of one changing list do to an unrelated page.

With ``follow``, they load the list again. With ``connect``, the floor, they only receive events.
With a live query, the server loads it once and sends it to all of them.
"""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import httpx
import sqlalchemy as sa
from fastapi import Body, FastAPI, Request
from flask import Flask
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Goal, Options, Report, Table, read_cpu_seconds
from bench.streams.programs import build
from tests.support.databases import postgres_server
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tests.support.servers import serve_command
from tidegate import Channel, EventStream, Live, bind
from tidegate.stream.descriptors import raise_limit

if TYPE_CHECKING:
    from collections.abc import Callable

_SERVERS = {
    "streams": "uvicorn --factory bench.audience:create_asgi --no-access-log --port {port}",
    "polls": "gunicorn bench.audience:create_wsgi() --preload --workers 2 --bind {host}:{port}",
}


class _Base(DeclarativeBase):
    pass


class _Lot(_Base):
    __tablename__ = "lots"
    id: Mapped[int] = mapped_column(primary_key=True)
    title: Mapped[str]
    changed: Mapped[float]  # Unix milliseconds


def _add_routes(app: Any) -> Any:
    engine = sa.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://"))
    live = Live(engine)
    live.watch(_Lot, "lots", fields=["changed"])
    _Base.metadata.create_all(engine)
    with live.suppress(), Session(engine) as session, session.begin():
        session.add_all(_Lot(id=n, title=f"Lot number {n}", changed=0) for n in range(50))
    engine.dispose()

    def list_lots() -> Any:
        with Session(engine) as session:
            lots = session.scalars(sa.select(_Lot).order_by(_Lot.id))
            return [{"id": lot.id, "title": lot.title, "changed": lot.changed} for lot in lots]

    def change() -> Any:
        with Session(engine) as session, session.begin():
            session.get_one(_Lot, 0).changed = now = time.time() * 1000
        return str(now) if isinstance(app, Flask) else now

    def about() -> str:
        return "hello"

    live.channels(app, "/live")(lambda: ["lots"])
    app.get("/lots")(list_lots)
    app.post("/change")(change)
    app.get("/about")(about)
    if isinstance(app, FastAPI):
        _add_shared_routes(app, live, engine, list_lots)
    return app


def _add_shared_routes(
    app: FastAPI, live: Live, engine: sa.Engine, load: Callable[[], Any]
) -> None:
    """Add the live query, and its floor: a loop that pushes the list, without any guarantee."""
    results = Channel("results", max_subscribers=20_000)
    tasks: list[asyncio.Task[None]] = []
    loads: list[None] = []

    @live.query("lots")
    def count_and_load() -> Any:
        loads.append(None)
        return load()

    async def push() -> None:
        async with live.gateway.subscribe("lots") as events:
            async for _ in events:
                results.publish("result", await asyncio.to_thread(count_and_load))

    @app.get("/loop")
    async def follow_loop(request: Request) -> EventStream:
        if not tasks:
            tasks.append(asyncio.create_task(push()))
        return EventStream(results, request)

    @live.channels(app, "/query")
    async def follow_query() -> list[str]:
        return [bind(count_and_load)]

    @app.post("/pub")
    def rename_last(title: Annotated[bytes, Body()]) -> None:
        with Session(engine) as session, session.begin():
            session.get_one(_Lot, 49).title = title.decode()

    app.get("/loads")(lambda: len(loads))


def create_asgi() -> Any:
    """Return the site for uvicorn."""
    return _add_routes(FastAPI())


def create_wsgi() -> Any:
    """Return the site for gunicorn."""
    return _add_routes(Flask(__name__))


def _measure(url: str, server: str, *arguments: object) -> list[float]:
    """Return the visitor's p95, the viewers' p95 delay, the stale viewers and the cores in use."""
    port = free_port()
    command = sys.executable, "-m", *_SERVERS[server].format(host=HOST, port=port).split()
    node = "node", Path(__file__).with_name("audience_viewers.mjs"), f"http://{HOST}:{port}"
    with (
        serve_command(*command, port=port, alive="/about", env={"DATABASE_URL": url}) as served,
        subprocess.Popen([*node, *map(str, arguments)], stdout=subprocess.PIPE) as viewers,
    ):
        if viewers.stdout is None or viewers.stdout.readline() != b"ready\n":
            raise RuntimeError(f"the viewers did not start: {served.output}")
        started, before = time.monotonic(), read_cpu_seconds(served.process.pid)
        figures = json.loads(viewers.stdout.readline())
        cores = (read_cpu_seconds(served.process.pid) - before) / (time.monotonic() - started)
    return [*figures, cores]


def _run(server: str, viewers: int, settle: int, options: Options) -> Report:
    sizes = options.size(viewers, 3), options.size(12, 1), options.size(settle, 0)
    with postgres_server() as postgres:
        follow, connect = (
            _measure(postgres.create_database(), server, mode, *sizes)
            for mode in ("follow", "connect")
        )
    columns = ["", "visitor p95, ms", "delay p95, ms", "stale viewers", "server cores"]
    table = Table(f"{sizes[0]} viewers", columns, [["follow", *follow], ["connect", *connect]])
    goals = [
        Goal("the visitor's p95, times the floor", follow[0] / connect[0], 2),
        Goal("cores for loads", follow[3] - connect[3], 0.5),
    ]
    failures = ["some viewers missed the last change"] if follow[2] or connect[2] else []
    return Report([table], goals, failures=failures)


def _measure_shared(url: str, path: str, viewers: int, changes: int, http: str) -> list[float]:
    """Return the loads and the CPU per change, two delays, and the results that viewers missed."""
    port, cores = free_port(), sorted(os.sched_getaffinity(0))
    server = f"taskset -c {cores[0]}", f"{_SERVERS['streams'].format(port=port)} --http {http}"
    command = *server[0].split(), sys.executable, "-m", *server[1].split()
    with serve_command(*command, port=port, alive="/about", env={"DATABASE_URL": url}) as served:
        options = (
            f"--port {port} --path {path} -n {viewers} --pid {served.process.pid} --payload 500 "
            f"--pub-header Content-Type:text/plain --run rate=1,events={changes} --drain 3"
        )
        client = "taskset", "-c", str(cores[-1]), str(build(with_go=False).load), *options.split()
        lines = subprocess.run(client, capture_output=True, timeout=300, check=False).stdout
        loads = httpx.get(f"{served}/loads").json() - 1  # the first precedes the changes
    (run,) = (one for one in map(json.loads, lines.splitlines()) if one["phase"] == "run")
    cpu, missed = 1000 * run["server_cpu_s"] / changes, viewers * changes - run["delivered"]
    return [loads / changes, cpu, run["lat_ms"]["p50"], run["lat_ms"]["max"], missed]


def _run_shared(options: Options) -> Report:
    raise_limit()
    few, many, changes = options.size(1000, 3), options.size(10_000, 5), options.size(12, 1)
    cases = {
        f"hand-written loop, {few}": ("/loop", few, changes, "auto"),
        f"live query, {few}": ("/query", few, changes, "auto"),
        f"live query, {many}": ("/query", many, changes, "auto"),
        f"detached, {many}": ("/query", many, changes, "tidegate.stream:DetachProtocol"),
    }
    with postgres_server() as postgres:
        figures = [_measure_shared(postgres.create_database(), *case) for case in cases.values()]
    columns = ["viewers", "loads/change", "CPU ms/change", "p50, ms", "slowest, ms", "missed"]
    rows: list[list[Any]] = [[name, *one] for name, one in zip(cases, figures, strict=True)]
    loop, query, crowd, _ = figures
    goals = [
        Goal("loads per change", max(one[0] for one in figures[1:]), 1),
        Goal("CPU, times the loop's", query[1] / loop[1], 1.5),
        Goal(f"milliseconds until {many} viewers are current", crowd[3], 1000),
        Goal("results that viewers skipped", sum(one[4] for one in figures), 0),
    ]
    return Report([Table("One list of 3 kB", columns, rows)], goals)


QUERY = Benchmark("audience_query", "10,000 viewers of a live query", _run_shared)
STREAMS = Benchmark(
    "audience_streams", "1,000 streaming viewers", partial(_run, "streams", 1000, 2)
)
POLLS = Benchmark("audience_polls", "500 polling viewers", partial(_run, "polls", 500, 10))
