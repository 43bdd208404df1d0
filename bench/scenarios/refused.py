"""Let 2,000 clients come at once where 125 a second may, and report when they come back.

Starts a server, and opens streams over bare sockets: half of the clients as a browser's
EventSource, which is refused by a stream that ends, half as programs, which are refused by a
status. Each waits as long as it was told, as both kinds do. They must come back spread, none of
them sooner than it was told, and all must get in.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections import Counter
from contextlib import suppress

from bench.harness import Benchmark, Options, Report
from tests.support.servers import serve_process

TOKEN = "a-token-for-the-time-of-this-script"
RATE = 125
PATIENCE = (10.0, 30.0)
"""What the wire promises: seconds that a refused client is told to wait."""

TIMEOUT = 120.0

_RETRY = re.compile(rb"^retry: (\d+)$", re.MULTILINE)
_RETRY_AFTER = re.compile(rb"^retry-after: (\d+)\r$", re.MULTILINE)


class Client:
    """One client, which comes until it is let in.

    Args:
        number: makes its address; every other one is an EventSource.

    Attributes:
        came: when it did, each time.
        told: how long it was told to wait, each time that it was refused.
        wrong: answers that are neither a stream nor a refusal of its kind.
    """

    def __init__(self, number: int) -> None:
        self.is_event_source = number % 2 == 0
        self.came: list[float] = []
        self.told: list[float] = []
        self.wrong: list[bytes] = []
        accept = "text/event-stream" if self.is_event_source else "application/json"
        self._headers = (
            f"Authorization: Bearer {TOKEN}\r\nAccept: {accept}\r\n"
            f"X-Forwarded-For: 10.0.{number // 250}.{number % 250}\r\n\r\n"
        )
        self._writer: asyncio.StreamWriter | None = None

    async def stay(self, address: tuple[str, int]) -> None:
        """Come until it is let in; then keep the stream."""
        host, port = address
        request = f"GET /v1/stream?channel=room HTTP/1.1\r\nHost: {host}:{port}\r\n{self._headers}"
        while not self.wrong:
            self.came.append(time.perf_counter())
            reader, self._writer = await asyncio.open_connection(host, port)
            self._writer.write(request.encode())
            answer = await read(reader)
            if b"\nevent: stream_open\n" in answer:
                return
            self._writer.close()
            pause = self.pause_of(answer)
            if pause is None:
                self.wrong.append(answer)
            else:
                self.told.append(pause)
                await asyncio.sleep(pause)

    def pause_of(self, answer: bytes) -> float | None:
        """Return for how long a refusal sends it away; ``None`` if it does not understand it."""
        if self.is_event_source:
            found = _RETRY.search(answer)
            good = answer.startswith(b"HTTP/1.1 200 ") and b'"errorKind":"rate_limited"' in answer
            return int(found[1]) / 1000 if found is not None and good else None
        found = _RETRY_AFTER.search(answer)
        good = answer.startswith(b"HTTP/1.1 429 ") and b'"code":"rate_limited"' in answer
        return float(found[1]) if found is not None and good else None

    def leave(self) -> None:
        """Give the stream up."""
        if self._writer is not None:
            self._writer.close()


async def read(reader: asyncio.StreamReader) -> bytes:
    """Read a refusal whole, or a stream as far as its second frame."""
    answer = await reader.readuntil(b"\r\n\r\n")
    length = re.search(rb"content-length: (\d+)", answer)
    if length is not None:
        return answer + await reader.readexactly(int(length[1]))
    while b"\nevent: " not in answer and (data := await reader.read(65536)):
        answer += data
    return answer


async def come(address: tuple[str, int], count: int) -> list[Client]:
    """Let them all come, until each of them has been let in or the time is over."""
    clients = [Client(number) for number in range(count)]
    tasks = [asyncio.create_task(client.stay(address)) for client in clients]
    _, late = await asyncio.wait(tasks, timeout=TIMEOUT)
    for task in late:
        task.cancel()
    for task in tasks:
        with suppress(asyncio.CancelledError):
            await task
    for client in clients:
        client.leave()
    return clients


def judge(clients: list[Client], report: Report) -> None:
    """Say whether they came back as they should."""
    wrong = [client.wrong[0] for client in clients if client.wrong]
    report.check(f"answers that say neither yes nor when: {wrong[:1] or 0}", good=not wrong)
    refused = [client for client in clients if client.told]
    forms = Counter(client.is_event_source for client in refused)
    report.check(
        f"refused at first: {forms[True]:,} by a stream, {forms[False]:,} by a status",
        good=min(forms[True], forms[False]) > 0,
    )
    low, high = PATIENCE
    told = [pause for client in refused for pause in client.told]
    report.check(
        f"told to wait {min(told):.1f} to {max(told):.1f} s",
        good=low <= min(told) and max(told) <= high,
    )
    hasty = sum(
        later - earlier < pause
        for client in refused
        for earlier, later, pause in zip(client.came, client.came[1:], client.told, strict=False)
    )
    report.check(f"came more than once in the time they were told: {hasty}", good=not hasty)
    returns = show(clients, report)
    spread = sum(returns.values()) / (high - low)
    report.limit("busiest second, beside a flat rate", max(returns.values()) / spread, 2.0, "times")
    outside = sum(len(client.came) == len(client.told) for client in clients)
    report.check(f"still outside: {outside}", good=not outside)


def show(clients: list[Client], report: Report) -> Counter[int]:
    """Print how many came back in each second, and return how many did for the first time."""
    began = min(client.came[0] for client in clients)
    first = Counter(int(one.came[1] - began) for one in clients if len(one.came) > 1)
    later = Counter(int(at - began) for client in clients for at in client.came[2:])
    report.notes.append("seconds after the rush, clients that came back (+ once more)")
    for second in range(min(first), max([*first, *later]) + 1):
        bar = "#" * (first[second] // 4) + "+" * (later[second] // 4)
        report.notes.append(f"{second:3} {first[second] + later[second]:4} {bar}")
    return first


def _measure(options: Options) -> Report:
    report = Report()
    count = options.size(2000, 200)
    environment = {"TIDEGATE__GATEWAY__STREAMS_PER_SECOND": str(RATE)}
    with serve_process("--token", TOKEN, env=environment) as url:
        report.notes.append(f"{count:,} clients come at once; {RATE} a second are let in")
        judge(asyncio.run(come(url.address, count)), report)
    return report


BENCHMARK = Benchmark("refused", "the retries of 2,000 clients rejected at a limit", _measure)
