"""Measure the dashboard's server CPU and response time with many idle streams.

Each stream has its own channel, and the Clients view is open: both maximize the cost of an update.
"""

from __future__ import annotations

import time
from contextlib import ExitStack

from playwright.sync_api import sync_playwright

from bench.harness import Benchmark, Options, Report, measure_cpu_percent
from tests.browser.conftest import ARGUMENTS, find_chromium
from tests.multinode.support import serve_node
from tests.support.redis_servers import redis_server
from tests.support.servers import open_stream, read_until


def _measure(options: Options) -> Report:
    report = Report()
    streams = options.size(10_000, 100)
    with redis_server() as redis, serve_node(redis.url) as node, ExitStack() as stack:
        for start in range(0, streams, 100):
            batch = [
                stack.enter_context(open_stream(node.address, f"/v1/stream?channel=user:{n}"))
                for n in range(start, min(start + 100, streams))
            ]
            for stream in batch:
                read_until(stream, b"stream_open")
        playwright = stack.enter_context(sync_playwright())
        page = playwright.chromium.launch(
            executable_path=find_chromium(), args=ARGUMENTS
        ).new_page()
        page.goto(f"{node}/dashboard")
        page.locator("#streams").get_by_text(f"{streams:,}", exact=True).wait_for()
        started = time.monotonic()
        page.get_by_role("link", name="Clients").click()
        page.locator("#client-list td").first.wait_for()
        report.notes.append(
            f"Clients view shown after {(time.monotonic() - started) * 1000:.0f} ms"
        )
        for state in ("open", "closed"):
            percent = measure_cpu_percent(node.process.pid, options.size(30, 1))
            report.notes.append(f"Server CPU with the dashboard {state}: {percent:.1f} % of a core")
            page.close()
    return report


BENCHMARK = Benchmark(
    "dashboard", "server CPU with the dashboard open and 10,000 streams", _measure
)
