"""Push beside polls: Django with its login, on PostgreSQL and three sync gunicorn workers."""

from __future__ import annotations

import asyncio
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

from bench.harness import Benchmark, Figures, Options, Report, Table
from tests.support.databases import postgres_server
from tests.support.ports import free_port
from tests.support.servers import ServedProcess, eventually, serve_command

_SITE = "bench.wsgi_push_site"
_TIMEOUT = 180.0
_SENT = re.compile(rb'"sent":([\d.]+)')
_FIRST_STREAM_DESCRIPTOR = 1024
_HIDDEN = "requests of 150 hidden tabs in 30 s"
_MIN_REPLACEMENT_SECONDS = 6.0


class Site:
    """Sends the requests of one logged-in user."""

    def __init__(self, server: ServedProcess, cookie: str, query: str) -> None:
        self.server = server
        self.stream_path = f"/live/?{query}"
        self.cookie = cookie

    async def send(
        self, path: str, *headers: str
    ) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        reader, writer = await asyncio.open_connection(*self.server.address)
        lines = [f"GET {path} HTTP/1.1", "Host: 127.0.0.1", f"Cookie: {self.cookie}", *headers]
        writer.write("\r\n".join([*lines, "", ""]).encode())
        return reader, writer

    async def time_request(self, path: str) -> float:
        """Return the milliseconds until a response. A request of a killed worker is repeated."""
        started = time.perf_counter()
        response = b""
        async with asyncio.timeout(_TIMEOUT):
            while not response:
                reader, writer = await self.send(path)
                with suppress(ConnectionError):
                    response = await reader.read()
                writer.close()
        if not response.startswith(b"HTTP/1.1 200"):
            raise RuntimeError(f"{path} returned {response[:200]!r}")
        return 1000 * (time.perf_counter() - started)

    def count_streams(self) -> dict[int, int]:
        """Return the number of streams by worker."""
        master = self.server.process.pid
        counts = {}
        for worker in Path(f"/proc/{master}/task/{master}/children").read_text().split():
            numbers = [int(link.name) for link in Path(f"/proc/{worker}/fd").iterdir()]
            counts[int(worker)] = sum(number >= _FIRST_STREAM_DESCRIPTOR for number in numbers)
        return counts


class Tab:
    """Follows the channel, and waits between requests as the JavaScript client does."""

    def __init__(self, site: Site) -> None:
        self.delays: list[float] = []  # of each event, in milliseconds
        self.is_open = False  # it has a stream, or is between two polls
        self._site = site
        self._cursor = ""
        self._retry = 3.0
        self._polls = False

    async def follow(self) -> None:
        while True:
            with suppress(ConnectionError):
                await self._read()
            if self._polls:
                await asyncio.sleep(self._retry * random.uniform(0.8, 1.2))
            else:
                self.is_open = False
                await asyncio.sleep(self._retry + random.random())

    async def _read(self) -> None:
        headers = [f"Last-Event-ID: {self._cursor}"] if self._cursor else []
        reader, writer = await self._site.send(
            self._site.stream_path, "Accept: text/event-stream", *headers
        )
        try:
            async for line in reader:  # a chunk ends with a frame, so its size is a line of its own
                if line.startswith(b"id: "):
                    self._cursor = line[4:].strip().decode()
                elif line.startswith(b"retry: "):
                    self._retry = int(line[7:]) / 1000
                elif b'"type":"stream_open"' in line:
                    self.is_open = True
                    self._polls = b'"poll":true' in line
                elif sent := _SENT.search(line):
                    self.delays.append(1000 * (time.time() - float(sent[1])))
        finally:
            writer.close()


def _find_p95(values: list[float]) -> float:
    return statistics.quantiles(values, n=20)[-1]


async def _time_pages(site: Site, count: int) -> float:
    waits = []
    for _ in range(count):
        waits.append(await site.time_request("/page"))
        await asyncio.sleep(0.01)
    return _find_p95(waits)


async def _replace_worker(site: Site, tabs: list[Tab], number: signal.Signals) -> Figures:
    """Signal the worker with the most streams, and request a page until all tabs are back."""
    counts = site.count_streams()
    worker = max(counts, key=counts.__getitem__)
    os.kill(worker, number)
    started = last_closed = time.monotonic()
    waits = []
    async with asyncio.timeout(_TIMEOUT):
        while time.monotonic() < max(started + _MIN_REPLACEMENT_SECONDS, last_closed + 1):
            waits.append(await site.time_request("/page"))
            if not all(tab.is_open for tab in tabs):
                last_closed = time.monotonic()
            await asyncio.sleep(0.05)
    return {
        f"{number.name}: the worker's streams": counts[worker],
        f"{number.name}: the page's longest wait, ms": max(waits),
        f"{number.name}: until all streams are back, s": last_closed - started,
    }


async def _measure(site: Site, options: Options) -> Figures:
    tabs: list[Tab] = []
    tasks: list[asyncio.Task[None]] = []

    async def open_tabs(total: int) -> None:
        while len(tabs) < total:
            batch = [Tab(site) for _ in range(10)]
            tabs.extend(batch)
            tasks.extend(asyncio.create_task(tab.follow()) for tab in batch)
            await eventually(lambda: all(tab.is_open for tab in tabs[-10:]), _TIMEOUT)

    pages, commits = options.size(200, 10), options.size(30, 3)
    try:
        for _ in range(10):  # so that each worker has imported what it needs
            await asyncio.gather(*(site.time_request(path) for path in ["/page", "/commit"] * 3))
        figures = {"page p95 without tabs, ms": await _time_pages(site, pages)}
        await open_tabs(options.size(200, 10))
        await asyncio.sleep(options.size(5, 1))  # slow starts end, and polls find their pace
        for _ in range(commits):
            await site.time_request("/commit")
            await asyncio.sleep(0.2)
        await eventually(lambda: all(len(tab.delays) >= commits for tab in tabs), _TIMEOUT)
        delays = [delay for tab in tabs for delay in tab.delays[-commits:]]
        figures["commit to client p50, ms"] = statistics.median(delays)
        figures["commit to client p95, ms"] = _find_p95(delays)
        await open_tabs(options.size(1000, 20))
        figures["page p95 with idle tabs, ms"] = await _time_pages(site, pages)
        for number in signal.SIGKILL, signal.SIGTERM:
            figures |= await _replace_worker(site, tabs, number)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    return figures


def _count_hidden_requests(site: Site, options: Options) -> float:
    program = Path(__file__).with_name("wsgi_push_tabs.mjs")
    url = f"{site.server}{site.stream_path}"
    arguments = program, url, site.cookie, options.size(150, 5), options.size(30, 1)
    return int(subprocess.check_output(["node", *map(str, arguments)], timeout=_TIMEOUT))


def _run_mode(mode: str, url: str, options: Options) -> Figures:
    env = {"BENCH_DATABASE": url, "BENCH_MODE": mode}
    login = subprocess.check_output([sys.executable, "-m", _SITE], env=os.environ | env, text=True)
    port = free_port()
    command = f"-m gunicorn {_SITE} -w 3 -b 127.0.0.1:{port} --no-control-socket".split()
    with serve_command(sys.executable, *command, port=port, alive="/pid", env=env) as server:
        site = Site(server, *login.split())
        # First, because the later load leaves the workers with a slower pace for polls.
        hidden_requests = _count_hidden_requests(site, options)
        return asyncio.run(_measure(site, options)) | {_HIDDEN: hidden_requests}


def _run(options: Options) -> Report:
    with postgres_server() as server:
        push = _run_mode("push", server.create_database(), options)
        polls = _run_mode("polls", server.create_database(), options)
    rows: list[list[str | float]] = [[name, push[name], polls[name]] for name in push]
    title = "200 tabs for the commits, and 1,000 for the rest"
    report = Report([Table(title, ["", "push", "polls"], rows)])
    report.limit("commit to client p50", push["commit to client p50, ms"], 50, "ms")
    slowdown = push["page p95 with idle tabs, ms"] / push["page p95 without tabs, ms"]
    report.limit("the page's p95 with idle streams", slowdown, 1.5, "times")
    for name in "SIGKILL", "SIGTERM":
        wait = push[f"{name}: the page's longest wait, ms"]
        report.limit(f"the page's longest wait after {name}", wait, 1000, "ms")
    report.limit("hidden tabs' requests, against polls", push[_HIDDEN], polls[_HIDDEN], "requests")
    return report


BENCHMARK = Benchmark("wsgi_push", "push and polls on three sync gunicorn workers", _run)
