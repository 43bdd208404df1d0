"""Let the 3,000 readers of a busy channel reconnect together, and report how the node recovers.

The channel has 100 events per second on Redis, and the default history of 1,000. The readers are
away for three seconds, as an ``EventSource`` is. Each must get every event once and in order.

`Live` ends a stream as it opens if it cannot check the events between the request and the node's
subscribe for a removal. Such a reader tries once more, after the server's ``retry``, and misses the
goal of no retries. No other stream may end.
"""

from __future__ import annotations

import math
import time
from dataclasses import replace
from typing import TYPE_CHECKING

import httpx

from bench.harness import Benchmark, Options, Report, Table, read_cpu_seconds
from bench.mounted import serve_mounted
from bench.scenarios.storm import CHANNEL, Storm, judge
from tests.integration.slow_link import Publisher
from tests.support.redis_servers import redis_server

if TYPE_CHECKING:
    from collections.abc import Callable

BATCH = 10
BATCH_SECONDS = 0.1
AWAY_SECONDS = 3.0
TIMEOUT = 60.0
SERVERS = {
    "Gateway": (),
    "Gateway, uvicorn's default backlog": ("--backlog", "2048"),
    "Live under FastAPI": ("--live",),
}


class Retries:
    """Reconnects the readers whose streams ended before their first event."""

    def __init__(self, readers: Storm) -> None:
        self.retried: set[int] = set()  # the readers' numbers
        self._readers = readers
        ((self._last, _),) = readers.held
        self._due: dict[int, float] = {}  # by the reader's number

    def turn(self) -> None:
        """Reconnect those that have waited as long as the server asked."""
        now = time.monotonic()
        for number, client in enumerate(self._readers.clients):
            has_received = client.complete or client.wrong or client.last != self._last
            if not client.ended or client.refused or has_received:
                continue
            if client.retry is None or number in self.retried:
                continue
            if self._due.setdefault(number, now + client.retry) <= now:
                del self._due[number]
                self._readers.reconnect(number)
                self.retried.add(number)


class BusyChannel:
    """Publishes at a steady rate while it serves the current readers."""

    def __init__(self, publisher: Publisher, pid: int) -> None:
        self.publisher = publisher
        self.readers: Storm | None = None
        self.retries: Retries | None = None
        self._pid = pid
        self._due = time.monotonic()

    def run_until(self, is_done: Callable[[], bool]) -> float:
        """Return the seconds until the condition held, or `TIMEOUT`."""
        began = time.monotonic()
        while not is_done() and time.monotonic() < began + TIMEOUT:
            self._due += BATCH_SECONDS
            self.publisher.send(BATCH * (1 + self._count_missed_batches()))
            while time.monotonic() < self._due:
                if self.readers is None:
                    time.sleep(0.01)
                else:
                    self.readers.turn()
            if self.retries is not None:
                self.retries.turn()
        return time.monotonic() - began

    def _count_missed_batches(self) -> int:
        """Keep the rate when a busy node responds late."""
        missed = max(0, math.ceil((time.monotonic() - self._due) / BATCH_SECONDS))
        self._due += missed * BATCH_SECONDS
        return missed

    def run_for(self, seconds: float) -> float:
        """Return the node's CPU use in percent of a core."""
        before = read_cpu_seconds(self._pid)
        end = time.monotonic() + seconds
        took = self.run_until(lambda: time.monotonic() >= end)
        return 100 * (read_cpu_seconds(self._pid) - before) / took

    def is_current(self) -> bool:
        """Whether every reader has replayed, and lags by at most half a second."""
        assert self.readers is not None
        oldest = self.publisher.last - 0.5 * BATCH / BATCH_SECONDS
        # After a resync, a reader no longer counts its events.
        return all(c.complete and (c.last >= oldest or c.wrong) for c in self.readers.clients)


def _reconnect(options: Options, flags: tuple[str, ...], report: Report) -> list[float]:
    """Return the figures of one server's row."""
    count = options.size(3000, 100)
    seconds = options.size(5, 1)
    with (
        redis_server() as redis,
        serve_mounted(redis.url, *flags) as url,
        httpx.Client(base_url=str(url), trust_env=False, timeout=TIMEOUT) as client,
    ):
        publisher = Publisher(client, CHANNEL, pad=20)
        publisher.send()
        first = Storm(url.address, {publisher.last: publisher.cursor()}, count)
        first.start()
        while not all(one.complete or one.ended for one in first.clients):
            first.turn()
        channel = BusyChannel(publisher, url.process.pid)
        channel.readers = first
        before = channel.run_for(seconds)
        second = Storm(url.address, {publisher.last: publisher.cursor()}, count)
        first.close()
        channel.readers = None
        channel.run_for(AWAY_SECONDS)
        channel.readers = second
        retries = Retries(second)
        if "--live" in flags:
            channel.retries = retries
        second.start()
        recovery = channel.run_until(channel.is_current)
        after = channel.run_for(seconds)
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline and any(c.last < publisher.last for c in second.clients):
            second.turn()
        resyncs = sum(client.get("/figures").json()["node"]["resyncs"].values())
        second.close()
    if not resyncs:  # a resync is no fault, but it skips events
        judge(second, publisher, report)
    return [before, recovery, after, len(retries.retried), resyncs]


def _measure(options: Options) -> Report:
    report = Report()
    rows = []
    for server, flags in SERVERS.items():
        before, recovery, after, retries, resyncs = _reconnect(options, flags, report)
        rows.append((server, before, recovery, after, retries, resyncs))
        report.limit(f"until all are current, {server}", recovery, 20)
        report.limit(f"retries, {server}", retries, 0, "readers")
        report.limit(f"resyncs, {server}", resyncs, 0, "frames")
    columns = ["server", "CPU before, %", "until all are current, s", "CPU after, %"]
    columns += ["retries", "resyncs"]
    return replace(report, tables=[Table("One reconnect", columns, rows)])


BENCHMARK = Benchmark("busy_channel", "3,000 readers of a busy channel reconnecting", _measure)
