"""What `Live` costs on PostgreSQL with default settings, beside the least a durable design does.

The applications run at once under stock uvicorn, each with a database of its own. They are measured
unused, then with idle streams, and then in turn while another process commits. Last, each gets ten
times as many streams, to measure their memory.
"""

from __future__ import annotations

import os
import re
import selectors
import socket
import statistics
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial

from sqlalchemy.orm import Session

from bench import live_cost_apps as apps
from bench.harness import (
    Benchmark,
    Figures,
    Goal,
    Options,
    Report,
    Summary,
    Table,
    in_new_process,
    interleave,
    read_cpu_seconds,
    read_resident_kib,
)
from bench.streams.place import raise_open_files
from tests.support.databases import DatabaseServer, postgres_server
from tests.support.ports import free_port
from tests.support.postgres_servers import query
from tests.support.redis_servers import HOST
from tests.support.servers import serve_command

WORKERS = {"floor": 0, "1 worker": 1, "4 workers": 4}  # 0 is the application without Tidegate
WRITES_PER_SECOND = 25

_UVICORN = "-m uvicorn --factory --no-access-log --timeout-graceful-shutdown 1"
_NOTE = re.compile(rb'"data":\{"id":(\d+)')
# The servers connect as `server`, so the writer's statements do not count.
_STATEMENTS = """
SELECT coalesce(sum(calls), 0) FROM pg_stat_statements JOIN pg_database d ON d.oid = dbid
WHERE userid = 'server'::regrole AND datname = current_database()
"""
_BACKENDS = """
SELECT pid FROM pg_stat_activity WHERE usename = 'server' AND datname = current_database()
"""


@dataclass(frozen=True)
class _Site:
    """A running application."""

    url: str  # of its database
    port: int
    pid: int
    workers: int

    def read_counters(self) -> tuple[float, float, dict[int, float]]:
        """Return its statements, its CPU seconds and those of each database session."""
        sessions = {}
        for (pid,) in query(self.url, _BACKENDS):
            with suppress(OSError):  # it has just ended
                sessions[pid] = read_cpu_seconds(pid)
        return float(query(self.url, _STATEMENTS)[0][0]), read_cpu_seconds(self.pid), sessions


def _create_tables(url: str, workers: int) -> None:
    engine = apps.create_engine(url)
    if workers:
        apps.watch_notes(engine)
    else:
        query(url, apps.FLOOR_TABLES)
    apps.Base.metadata.create_all(engine)
    query(url, "CREATE EXTENSION pg_stat_statements")


def _start_site(stack: ExitStack, postgres: DatabaseServer, workers: int) -> _Site:
    url, port = postgres.create_database(), free_port()
    in_new_process(_create_tables, url, workers)
    factory = f"bench.live_cost_apps:create_{'live' if workers else 'floor'}"
    command = [sys.executable, *_UVICORN.split(), factory, f"--port={port}"]
    command.append(f"--workers={max(workers, 1)}")
    env = {"DATABASE_URL": url.replace("postgres@", "server@")}
    served = stack.enter_context(serve_command(*command, port=port, alive="/docs", env=env))
    return _Site(url, port, served.process.pid, workers)


def _open_streams(stack: ExitStack, site: _Site, users: range) -> selectors.BaseSelector:
    streams = stack.enter_context(selectors.DefaultSelector())
    for user in users:
        stream = stack.enter_context(socket.create_connection((HOST, site.port), 60))
        stream.sendall(f"GET /live?user={user} HTTP/1.1\r\nHost: {HOST}\r\n\r\n".encode())
        if not (head := stream.recv(65536)).startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"a stream was refused: {head!r}")
        streams.register(stream, selectors.EVENT_READ)
    return streams


def _measure_idle(sites: dict[str, _Site], label: str, seconds: float) -> dict[str, Figures]:
    before = {name: site.read_counters() for name, site in sites.items()}
    time.sleep(seconds)
    figures = {}
    for name, site in sites.items():
        statements, cpu, sessions = site.read_counters()
        figures[name] = {
            f"{label}: statements/s": (statements - before[name][0]) / seconds,
            f"{label}: connections": len(sessions),
            f"{label}: server CPU, % of a core": 100 * (cpu - before[name][1]) / seconds,
        }
    return figures


def _measure_memory(site: _Site, users: range) -> Figures:
    before = read_resident_kib(site.pid)
    with ExitStack() as stack:
        _open_streams(stack, site, users)
        return {"KiB per idle stream": (read_resident_kib(site.pid) - before) / len(users)}


def _write(site: _Site, events: int, users: int) -> tuple[dict[int, float], Figures]:
    """Commit notes. Return when each commit started, and what they cost the server."""
    engine, committed = apps.create_engine(site.url), {}
    if site.workers:
        apps.watch_notes(engine)
    before = site.read_counters()
    for number in range(events):
        with Session(engine) as session:
            session.add(note := apps.Note(owner=number % users))
            session.flush()
            if not site.workers:
                session.execute(apps.FLOOR_INSERT, {"owner": note.owner, "note": note.id})
            committed[note.id] = time.monotonic()
            session.commit()
        time.sleep(1 / WRITES_PER_SECOND)
    time.sleep(0.5)
    statements, cpu, sessions = site.read_counters()
    database_cpu = sum(seconds - before[2].get(pid, 0) for pid, seconds in sessions.items())
    return committed, {
        "writing: connections": len(sessions),
        "per event: statements": (statements - before[0]) / events,
        "per event: server CPU, ms": 1000 * (cpu - before[1]) / events,
        "per event: PostgreSQL CPU, ms": 1000 * database_cpu / events,
    }


def _measure_writes(site: _Site, streams: selectors.BaseSelector, events: int) -> Figures:
    arrived: dict[int, float] = {}

    def read(timeout: float) -> bool:
        ready = streams.select(timeout)
        for key, _ in ready:
            if not (data := os.read(key.fd, 65536)):
                raise RuntimeError("the server closed a stream")
            arrived.update(dict.fromkeys(map(int, _NOTE.findall(data)), time.monotonic()))
        return bool(ready)

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(in_new_process, _write, site, events, len(streams.get_map()))
        while not writing.done():
            read(0.1)
    committed, figures = writing.result()
    while len(arrived) < events and read(5):
        pass
    if arrived.keys() != committed.keys():
        raise RuntimeError(f"{len(arrived)} of {events} events arrived")
    delays = [1000 * (arrived[note] - started) for note, started in committed.items()]
    cuts = statistics.quantiles(delays, n=100, method="inclusive")
    return figures | {"commit to client: p50, ms": cuts[49], "commit to client: p99, ms": cuts[98]}


def _list_goals(name: str, own: dict[str, Summary], floor: dict[str, Summary]) -> list[Goal]:
    workers = WORKERS[name]
    counts = {
        "unused: statements/s": 0,
        "idle streams: statements/s": 1 + workers,
        "writing: connections": 2 + 2 * workers,
        "per event: statements": 4 + workers,
    }
    ratios = {"per event: server CPU, ms": 2 + workers, "commit to client: p50, ms": 2}
    return [Goal(f"{name}, {row}", own[row].median, most) for row, most in counts.items()] + [
        Goal(f"{name}, {row}, times the floor", own[row].median / floor[row].median, most)
        for row, most in ratios.items()
    ]


def _run(options: Options) -> Report:
    settle, window = options.size(20, 1), options.size(10, 1)
    users = range(options.size(200, 10))
    raise_open_files()
    with postgres_server(durable=True) as postgres, ExitStack() as stack:
        postgres.execute("CREATE ROLE server SUPERUSER LOGIN")
        postgres.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")
        postgres.stop()
        postgres.start()
        sites = {name: _start_site(stack, postgres, count) for name, count in WORKERS.items()}
        time.sleep(settle)
        unused = _measure_idle(sites, "unused", window)
        streams = {n: _open_streams(stack, s, users) for n, s in sites.items()}
        time.sleep(settle)
        idle = _measure_idle(sites, "idle streams", window)
        cases = {
            name: partial(_measure_writes, site, streams[name], options.size(300, 20))
            for name, site in sites.items()
        }
        passes = interleave(cases, passes=options.passes, warm_up=False)
        others = range(users.stop, 11 * users.stop)
        memory = {name: _measure_memory(site, others) for name, site in sites.items()}
    figures = {}
    for name, samples in passes.items():
        whole = [unused[name] | idle[name] | one | memory[name] for one in samples]
        figures[name] = {row: Summary.of([one[row] for one in whole]) for row in whole[0]}
    floor = figures["floor"]
    rows: list[list[str | Summary]] = [
        [row, *(own[row] for own in figures.values())] for row in floor
    ]
    goals = [
        goal
        for name, own in figures.items()
        if own is not floor
        for goal in _list_goals(name, own, floor)
    ]
    return Report([Table("Live on PostgreSQL", ["", *figures], rows)], goals)


BENCHMARK = Benchmark("live_cost", "statements, connections and CPU of default Live", _run)
