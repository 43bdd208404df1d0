"""Live queries: the cost of one changed row in a large result, and fairness between functions."""

from __future__ import annotations

import os
import re
import selectors
import socket
import statistics
import sys
import time
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING, Any

import httpx
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from bench.harness import Benchmark, Goal, Options, Report, Table, read_cpu_seconds
from tests.support.databases import postgres_server
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tests.support.servers import serve_command
from tidegate import Live, bind
from tidegate.stream.descriptors import raise_limit

if TYPE_CHECKING:
    from collections.abc import Iterator

_ROWS = 1000
_TIMEOUT = 30
_RESULT = re.compile(rb"event: query_(result|diff)")
_OPENED_AT_ONCE = 200


class _Base(DeclarativeBase):
    pass


class _Lot(_Base):
    __tablename__ = "lots"
    id: Mapped[int] = mapped_column(primary_key=True)
    auction: Mapped[int]
    title: Mapped[str]
    price: Mapped[int]


def create_app() -> Any:
    """Return the site. Auction 1 has 100 kB of lots, and auction 2 only the lot 0."""
    engine = sa.create_engine(os.environ["DATABASE_URL"].replace("://", "+psycopg://"))
    app, live = FastAPI(), Live(engine)
    live.watch(_Lot, "auction:{auction}")
    _Base.metadata.create_all(engine)
    with live.suppress(), Session(engine) as session, session.begin():
        session.add(_Lot(id=0, auction=2, title="", price=0))
        for number in range(1, _ROWS + 1):
            title = f"Lot number {number} ".ljust(69, "x")
            session.add(_Lot(id=number, auction=1, title=title, price=0))

    def read_lots(auction: int, limit: int | None = None) -> Any:
        columns = sa.select(_Lot.id, _Lot.title, _Lot.price).filter_by(auction=auction)
        with Session(engine) as session:
            return session.execute(columns.order_by(_Lot.id).limit(limit)).mappings().all()

    list_lots = live.query("auction:{auction}")(read_lots)

    @live.query("auction:{auction}")
    def list_own_lots(auction: int, user: int) -> Any:
        return {"user": user, "lots": read_lots(auction, 100)}

    @live.channels(app, "/lots/{auction}")
    async def follow_lots(auction: int) -> list[str]:
        return [bind(list_lots, auction)]

    @live.channels(app, "/own/{user}")
    async def follow_own_lots(user: int) -> list[str]:
        return [bind(list_own_lots, 1, user)]

    @app.post("/bid/{lot}")
    def bid(lot: int) -> None:
        with Session(engine) as session, session.begin():
            session.get_one(_Lot, lot).price += 1

    app.get("/about")(lambda: "hello")
    return app


class _Viewers:
    """Streams on bare sockets, which count their bytes and parse nothing."""

    def __init__(self, stack: ExitStack, port: int, paths: list[str]) -> None:
        self._selector = stack.enter_context(selectors.DefaultSelector())
        self._sockets: list[socket.socket] = []
        for start in range(0, len(paths), _OPENED_AT_ONCE):
            batch = []
            for path in paths[start : start + _OPENED_AT_ONCE]:
                client = stack.enter_context(socket.create_connection((HOST, port), _TIMEOUT))
                request = f"GET {path}?tidegate_diff=1 HTTP/1.1\r\nHost: bench\r\n\r\n"
                client.sendall(request.encode())
                self._selector.register(client, selectors.EVENT_READ)
                batch.append(client)
            self.wait_for_results(batch)
            self._sockets += batch

    def wait_for_results(self, sockets: list[socket.socket] | None = None) -> int:
        """Read until each stream has a complete new result. Return the bytes of all."""
        waiting, size = set(sockets or self._sockets), 0
        started: set[socket.socket] = set()
        tails: dict[socket.socket, bytes] = {}  # a read can end within a marker
        deadline = time.monotonic() + _TIMEOUT
        while waiting:
            if time.monotonic() > deadline:
                raise TimeoutError(f"{len(waiting)} viewers got no result")
            for key, _ in self._selector.select(1):
                client: Any = key.fileobj
                if not (chunk := client.recv(1 << 17)):
                    raise ConnectionError("a stream has ended")
                size += len(chunk)
                text = tails.get(client, b"") + chunk
                tails[client] = text[-32:]
                if client not in started and (found := _RESULT.search(text)):
                    started.add(client)
                    text = text[found.end() :]
                    tails[client] = text[-32:]
                if client in started and b"}}\n\n" in text:
                    waiting.discard(client)
        return size


@contextmanager
def _serve(url: str, http: str) -> Iterator[tuple[httpx.Client, int, int]]:
    """Yield a client, the port and the process id. The server has one core to itself."""
    port, cores = free_port(), os.sched_getaffinity(0)
    server = f"uvicorn --factory bench.queries:create_app --no-access-log --port {port}"
    command = "taskset", "-c", str(min(cores)), sys.executable, "-m", *server.split()
    env = {"DATABASE_URL": url}
    with (
        serve_command(*command, "--http", http, port=port, alive="/about", env=env) as served,
        httpx.Client(base_url=served, timeout=_TIMEOUT) as client,
    ):
        os.sched_setaffinity(0, {max(cores)})
        try:
            yield client, port, served.process.pid
        finally:
            os.sched_setaffinity(0, cores)


def _measure_differences(url: str, http: str, count: int, changes: int) -> list[float]:
    """Return the bytes per viewer and change, the CPU per change, and two delays."""
    with _serve(url, http) as (client, port, pid), ExitStack() as stack:
        viewers = _Viewers(stack, port, ["/lots/1"] * count)
        size, delays, cpu = 0, [], read_cpu_seconds(pid)
        for change in range(changes):
            started = time.monotonic()
            client.post(f"/bid/{1 + change * 83 % _ROWS}").raise_for_status()
            size += viewers.wait_for_results()
            delays.append(time.monotonic() - started)
            time.sleep(max(1 - delays[-1], 0))
        cpu = read_cpu_seconds(pid) - cpu
    return [size / count / changes, 1000 * cpu / changes, statistics.median(delays), max(delays)]


def _measure_fairness(url: str, count: int, changes: int) -> list[float]:
    """Return two delays of the other query, the slowest page, and the server's share of a core."""
    with _serve(url, "auto") as (client, port, pid), ExitStack() as stack:
        _Viewers(stack, port, [f"/own/{user}" for user in range(count)])
        other = _Viewers(stack, port, ["/lots/2"])
        delays, pages, cpu, began = [], [], read_cpu_seconds(pid), time.monotonic()
        for _ in range(changes):
            client.post("/bid/1").raise_for_status()
            time.sleep(0.2)  # until their evaluations are queued
            started = time.monotonic()
            client.post("/bid/0").raise_for_status()
            other.wait_for_results()
            delays.append(time.monotonic() - started)
            pages.append(client.get("/about").elapsed.total_seconds())
            time.sleep(max(0.8 - delays[-1], 0))
        share = (read_cpu_seconds(pid) - cpu) / (time.monotonic() - began)
    return [statistics.median(delays), max(delays), 1000 * max(pages), share]


def _run(options: Options) -> Report:
    raise_limit()
    viewers, bindings, changes = options.size(10_000, 5), options.size(500, 5), options.size(12, 1)
    with postgres_server() as postgres:
        plain, detached = (
            _measure_differences(postgres.create_database(), http, viewers, changes)
            for http in ("auto", "tidegate.stream:DetachProtocol")
        )
        fairness = _measure_fairness(postgres.create_database(), bindings, changes)
    tables = [
        Table(
            f"{viewers} viewers of 100 kB, with one row changing each second",
            ["", "bytes/viewer/change", "CPU ms/change", "all current, p50, s", "slowest, s"],
            [["uvicorn", *plain], ["detached", *detached]],
        ),
        Table(
            f"Another query beside {bindings} bindings that change each second",
            ["delay p50, s", "slowest, s", "slowest page, ms", "server cores"],
            [[*fairness]],
        ),
    ]
    goals = [
        Goal("bytes per viewer and change", max(plain[0], detached[0]), 1000),
        Goal("seconds until all viewers are current", plain[3], 1),
        Goal("seconds until all detached viewers are current", detached[3], 1),
        Goal("seconds of delay for another query", fairness[1], 0.5),
    ]
    return Report(tables, goals)


QUERIES = Benchmark("queries", "differences and fairness of live queries", _run)
