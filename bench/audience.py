"""What many viewers of one changing list do to an unrelated page.

With ``follow``, they load the list again. With ``connect``, the floor, they only receive events.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import sqlalchemy as sa
from fastapi import FastAPI
from flask import Flask
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Goal, Options, Report, Table, read_cpu_seconds
from tests.databases import postgres_server
from tests.redis_servers import HOST, free_port
from tests.servers import serve_command
from tidegate import Live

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
    return app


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


STREAMS = Benchmark(
    "audience_streams", "1,000 streaming viewers", partial(_run, "streams", 1000, 2)
)
POLLS = Benchmark("audience_polls", "500 polling viewers", partial(_run, "polls", 500, 10))
