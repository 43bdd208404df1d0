"""Measure the dashboard's server CPU and response time with many idle streams.

Each stream has its own channel, and the Clients view is open: both maximize the cost of an update.
"""

from __future__ import annotations

import argparse
import os
import resource
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import sync_playwright

from tests.browser.conftest import ARGUMENTS
from tests.multinode.support import serve_node
from tests.redis_servers import redis_server
from tests.servers import open_stream, read_until


def measure_cpu_percent(pid: int, seconds: float) -> float:
    def read_seconds() -> float:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    before = read_seconds()
    time.sleep(seconds)
    return 100 * (read_seconds() - before) / seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--streams", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=30)
    options = parser.parse_args()
    _, limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
    with redis_server() as redis, serve_node(redis.url) as node, ExitStack() as stack:
        for start in range(0, options.streams, 100):
            batch = [
                stack.enter_context(open_stream(node.address, f"/v1/stream?channel=user:{n}"))
                for n in range(start, min(start + 100, options.streams))
            ]
            for stream in batch:
                read_until(stream, b"stream_open")
        chromium = os.environ.get("TIDEGATE_CHROMIUM") or shutil.which("chromium")
        playwright = stack.enter_context(sync_playwright())
        page = playwright.chromium.launch(executable_path=chromium, args=ARGUMENTS).new_page()
        page.goto(f"{node}/dashboard")
        page.locator("#streams").get_by_text(f"{options.streams + 1:,}", exact=True).wait_for()
        started = time.monotonic()
        page.get_by_role("link", name="Clients").click()
        page.locator("#client-list td").first.wait_for()
        print(f"Clients view shown after {(time.monotonic() - started) * 1000:.0f} ms")
        for state in ("open", "closed"):
            percent = measure_cpu_percent(node.process.pid, options.seconds)
            print(f"Server CPU with the dashboard {state}: {percent:.1f} % of a core")
            page.close()


if __name__ == "__main__":
    main()
