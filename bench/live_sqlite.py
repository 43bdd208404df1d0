"""Three workers of a `Live` application on SQLite, with default settings under stock uvicorn.

Each worker has its own port, so that each gets a third of the streams. Another process commits at
random times, which is the slowest case: no worker hears of those rows from its own code. It also
commits as fast as it can, in turns to that database and to one that no server reads.
"""

from __future__ import annotations

import os
import random
import re
import selectors
import socket
import statistics
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import Session

from bench import live_cost_apps as apps
from bench.harness import (
    Benchmark,
    Goal,
    Options,
    Report,
    Summary,
    Table,
    in_new_process,
    read_cpu_seconds,
)
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tests.support.servers import serve_command

WORKERS = 3
USERS = 150

_UVICORN = "-m uvicorn --factory --no-access-log --timeout-graceful-shutdown 1"
_NOTE = re.compile(rb'"data":\{"id":(\d+)')
_P95 = "commit to client: p95, ms"
_BUSIEST = "idle streams: busiest worker, % of a core"
_SLOWDOWN = "burst of writes: loss of rate against no server, %"
_BURST_TURNS = 9
_WARM_UP = 50


def create_app() -> FastAPI:
    app = FastAPI()

    @apps.watch_notes(sa.create_engine(os.environ["DATABASE_URL"])).channels(app, "/live")
    async def channels(user: int) -> list[str]:
        return [f"user:{user}"]

    return app


def _create_tables(url: str) -> None:
    apps.watch_notes(engine := sa.create_engine(url))
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = WAL")
    apps.Base.metadata.create_all(engine)


def _write(url: str, events: int) -> dict[int, float]:
    """Commit notes, and return when each commit started."""
    apps.watch_notes(engine := sa.create_engine(url))
    committed, rng = {}, random.Random(0)
    for number in range(events):
        with Session(engine) as session:
            session.add(note := apps.Note(owner=number % USERS))
            session.flush()
            committed[note.id] = time.monotonic()
            session.commit()
        time.sleep(rng.uniform(0, 0.3))
    return committed


def _time_burst(url: str, commits: int) -> float:
    """Return the seconds for commits without a pause."""
    apps.watch_notes(engine := sa.create_engine(url))
    started = 0.0
    for number in range(-_WARM_UP, commits):
        if number == 0:
            started = time.monotonic()
        with Session(engine) as session, session.begin():
            session.add(apps.Note(owner=number % USERS))
    return time.monotonic() - started


def _measure_burst(url: str, unserved: str, commits: int) -> dict[str, float]:
    """The streams are not read meanwhile, so that their client takes no CPU."""
    turns = [
        [in_new_process(_time_burst, one, commits) for one in (unserved, url)]
        for _ in range(_BURST_TURNS)
    ]
    return {_SLOWDOWN: 100 * (1 - statistics.median(alone / served for alone, served in turns))}


def _measure_idle(pids: list[int], seconds: float) -> dict[str, float]:
    before = {pid: read_cpu_seconds(pid) for pid in pids}
    time.sleep(seconds)
    *others, most = sorted(100 * (read_cpu_seconds(pid) - before[pid]) / seconds for pid in pids)
    return {_BUSIEST: most, "idle streams: other workers, % of a core": statistics.mean(others)}


def _measure_delays(url: str, streams: selectors.BaseSelector, events: int) -> dict[str, float]:
    arrived: dict[int, float] = {}
    deadline = time.monotonic() + 30 + events
    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(in_new_process, _write, url, events)
        while len(arrived) < events and time.monotonic() < deadline:
            for key, _ in streams.select(1):
                if not (data := os.read(key.fd, 65536)):
                    raise RuntimeError("the server closed a stream")
                arrived.update(dict.fromkeys(map(int, _NOTE.findall(data)), time.monotonic()))
    if arrived.keys() != (committed := writing.result()).keys():
        raise RuntimeError(f"{len(arrived)} of {events} events arrived")
    delays = [1000 * (arrived[note] - started) for note, started in committed.items()]
    cuts = statistics.quantiles(delays, n=100, method="inclusive")
    return {"commit to client: p50, ms": cuts[49], _P95: cuts[94]}


def _run(options: Options) -> Report:
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        url, ports, pids = f"sqlite:///{folder}/notes.db", [], []
        unserved = f"sqlite:///{folder}/unserved.db"
        for one in url, unserved:
            in_new_process(_create_tables, one)
        for _ in range(WORKERS):
            ports.append(port := free_port())
            command = sys.executable, *_UVICORN.split(), f"{__name__}:create_app", f"--port={port}"
            server = serve_command(*command, port=port, alive="/docs", env={"DATABASE_URL": url})
            pids.append(stack.enter_context(server).process.pid)
        streams = stack.enter_context(selectors.DefaultSelector())
        for user in range(USERS):
            address = HOST, ports[user % WORKERS]
            stream = stack.enter_context(socket.create_connection(address, 60))
            stream.sendall(f"GET /live?user={user} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
            if not (head := stream.recv(65536)).startswith(b"HTTP/1.1 200"):
                raise RuntimeError(f"a stream was refused: {head!r}")
            streams.register(stream, selectors.EVENT_READ)
        time.sleep(options.size(3, 1))
        idle = [_measure_idle(pids, options.size(20, 1)) for _ in range(options.passes)]
        passes = [one | _measure_delays(url, streams, options.size(100, 10)) for one in idle]
        passes = [one | _measure_burst(url, unserved, options.size(1500, 50)) for one in passes]
    figures = {row: Summary.of([one[row] for one in passes]) for row in passes[0]}
    rows: list[list[str | Summary]] = [[row, value] for row, value in figures.items()]
    limits = {_P95: 150, _BUSIEST: 0.6, _SLOWDOWN: 5}
    goals = [Goal(row, figures[row].median, most) for row, most in limits.items()]
    return Report([Table("Live on SQLite", ["", f"{WORKERS} workers"], rows)], goals)


BENCHMARK = Benchmark("live_sqlite", "delay and costs of three workers on SQLite", _run)
