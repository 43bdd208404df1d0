"""Stop a server that has 10,000 streams, and report when its clients are asked back.

Each stream must end with a farewell, over the time that was given for that, while the server still
answers that it drains. When a client ended and what it was told to wait make the time of its
return: over all clients that must be flat. Then the server is started again with the same data, and
some hundred of them return with their cursors and miss nothing. A client that does not read holds
nothing up, and a second signal ends it all at once; under granian too.
"""

from __future__ import annotations

import os
import re
import selectors
import signal
import socket
import sys
import tempfile
import threading
import time
from collections import Counter
from functools import partial
from typing import TYPE_CHECKING

import httpx

from bench.harness import Benchmark, Options, Report
from bench.scenarios.storm import Storm
from tests.integration.slow_link import Publisher
from tests.support.servers import (
    ServedProcess,
    open_stream,
    read_to_end,
    read_until,
    serve_command,
    serve_process,
    wait_until,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

CHANNEL = "room"
STREAM = f"/v1/stream?channel={CHANNEL}"
RETURNING = 300
CONNECTING = 200
TOLERANCE = 0.25
TIMEOUT = 120.0

_NUMBER = re.compile(rb'"data":\{"n":(\d+)')
_ID = re.compile(rb"^id: (\S+)$", re.MULTILINE)
_RETRY = re.compile(rb"^retry: (\d+)$", re.MULTILINE)


class Client:
    """One stream over a socket that does not block.

    Attributes:
        last: the number of the event that came last.
        cursor: the last id.
        wrong: whether an event came that does not follow.
        ended_at: when it was told that the server drains, or when the connection ended without
            that; ``None``: neither has happened.
        over: the connection has ended.
        farewell: it was told so, and the body ended as it should.
        retry: milliseconds that it was told to wait, last.
    """

    __slots__ = (
        "_rest",
        "cursor",
        "ended_at",
        "farewell",
        "last",
        "over",
        "retry",
        "socket",
        "wrong",
    )

    def __init__(self, address: tuple[str, int]) -> None:
        self.socket = socket.create_connection(address, timeout=20)
        self.last = 0
        self.cursor = ""
        self.wrong = False
        self.ended_at: float | None = None
        self.over = self.farewell = False
        self.retry = 0
        self._rest = b""

    def read(self) -> None:
        """Take what has come."""
        try:
            data = self.socket.recv(65536)
        except BlockingIOError:
            return
        except ConnectionError:
            data = b""
        if not data:
            self.over = True
            self.farewell = self.ended_at is not None and self._rest.endswith(b"0\r\n\r\n")
            self.ended_at = self.ended_at or time.monotonic()
            return
        data = self._rest + data
        whole = data.rfind(b"\n\n") + 2
        frames, self._rest = data[:whole], data[whole:]
        for number in map(int, _NUMBER.findall(frames)):
            self.wrong = self.wrong or number != self.last + 1
            self.last = number
        for found in _ID.findall(frames)[-1:]:
            self.cursor = found.decode()
        for found in _RETRY.findall(frames)[-1:]:
            self.retry = int(found)
        if b'"errorKind":"draining"' in frames:
            self.ended_at = time.monotonic()


class Crowd:
    """Many clients, and the loop that serves them.

    Args:
        address: of the server.
        path: of the stream that all of them ask for.
        count: how many.
    """

    def __init__(self, address: tuple[str, int], path: str, count: int) -> None:
        self._selector = selectors.DefaultSelector()
        self.clients: list[Client] = []
        request = f"GET {path} HTTP/1.1\r\nHost: {address[0]}:{address[1]}\r\n\r\n".encode()
        while len(self.clients) < count:
            new = [Client(address) for _ in range(min(CONNECTING, count - len(self.clients)))]
            for client in new:
                client.socket.sendall(request)
                client.socket.setblocking(False)
                self._selector.register(client.socket, selectors.EVENT_READ, client)
            self.clients += new
            self.until(partial(_have_begun, new))

    def until(self, condition: Callable[[], bool]) -> None:
        """Read until a condition holds."""
        end = time.monotonic() + TIMEOUT
        while not condition():
            assert time.monotonic() < end, "it did not come in time"
            for key, _ in self._selector.select(0.05):
                client: Client = key.data
                client.read()
                if client.over:
                    self._selector.unregister(client.socket)

    def to_end(self) -> None:
        """Read until all streams have ended."""
        left = len(self.clients)

        def ended() -> bool:
            nonlocal left
            left = left and sum(not client.over for client in self.clients)
            return not left

        self.until(ended)

    def close(self) -> None:
        """Leave."""
        for client in self.clients:
            client.socket.close()
        self._selector.close()


def _have_begun(clients: Sequence[Client]) -> bool:
    return all(client.retry for client in clients)


class Visitor(threading.Thread):
    """Asks the server whether it is ready, and for a stream, and publishes, until it is gone.

    Attributes:
        publisher: its last event is the last one that was acknowledged.
        refused: when a new stream was refused first.
        red: when it said first that it is not ready.
        gone: when it did not answer any more.
    """

    def __init__(self, url: str, publisher: Publisher) -> None:
        super().__init__()
        self.publisher = publisher
        self.red = self.refused = self.gone = 0.0
        self._url = url

    def run(self) -> None:
        with httpx.Client(base_url=self._url, trust_env=False, timeout=20) as client:
            try:
                while True:
                    if client.get("/readyz").status_code == 503:
                        self.red = self.red or time.monotonic()
                    with client.stream("GET", STREAM) as answer:
                        if answer.status_code == 503:
                            self.refused = self.refused or time.monotonic()
                    self.publisher.send()
                    time.sleep(0.1 if self.red else 0.01)
            except httpx.TransportError:
                self.gone = time.monotonic()


def judge_returns(clients: Sequence[Client], began: float, report: Report) -> None:
    """Print by the second when streams ended and clients are asked back; that must be flat."""
    ends = [client.ended_at - began for client in clients if client.ended_at is not None]
    returns = [end + client.retry / 1000 for end, client in zip(ends, clients, strict=True)]
    first, last = min(returns), max(returns)
    ended = Counter(int(end) for end in ends)
    # Counted from the first one on, so that every second but the last is a whole one.
    back = Counter(int(moment - first) for moment in returns)
    whole = [back[second] for second in range(int(last - first))]
    report.notes.append("second   ended   asked back")
    for second in range(int(last) + 1):
        shown = back[second - int(first)] if second >= int(first) else 0
        report.notes.append(f"{second:6} {ended[second]:7,} {shown:12,}")
    average = sum(whole) / len(whole)
    worst = max(abs(count - average) / average for count in whole)
    waits = [client.retry / 1000 for client in clients]
    report.notes.append(f"clients wait {min(waits):.1f} to {max(waits):.1f} s")
    report.limit(
        f"asked back in each of {len(whole)} whole seconds: {average:,.0f}, the farthest from that",
        100 * worst,
        100 * TOLERANCE,
        "%",
    )


def drained(
    url: ServedProcess, client: httpx.Client, count: int, seconds: float, report: Report
) -> tuple[list[tuple[int, str]], int]:
    """Drain ``tidegate serve``; return where its clients stand, and the last event."""
    publisher = Publisher(client, CHANNEL, pad=10)
    publisher.send()
    crowd = Crowd(url.address, STREAM, count)
    stalled = open_stream(url.address, "/v1/stream?channel=stalled", receive_buffer=4096)
    read_until(stalled, b"stream_open")
    for _ in range(10):
        event = {"channel": "stalled", "type": "m", "data": "x" * 100_000}
        client.post("/v1/publish", json=event).raise_for_status()
    # They joined behind the first event.
    for one in crowd.clients:
        one.last = publisher.last
    visitor = Visitor(str(url), publisher)
    report.notes.append(f"{count:,} streams are open, and one that is not read")
    began = time.monotonic()
    url.process.terminate()
    visitor.start()
    crowd.to_end()
    code = url.process.wait(TIMEOUT)
    took = time.monotonic() - began
    visitor.join(TIMEOUT)
    crowd.close()
    clients = crowd.clients
    told = sum(one.farewell for one in clients)
    report.check(f"farewells: {told:,} of {count:,}", good=told == count)
    report.limit("the first answer of /readyz that it is not ready", visitor.red - began, 1)
    report.limit("the first new stream refused", visitor.refused - began, 1)
    report.check(
        f"it answered for {visitor.gone - began:.1f} s", good=visitor.gone - began >= 0.9 * seconds
    )
    report.limit(f"the process has ended, with status {code}", took, seconds + 3)
    report.check("it ended well", good=code == 0)
    judge_returns(clients, began, report)
    try:
        read_to_end(stalled)
        report.check("the client that did not read was reset", good=False)
    except ConnectionResetError:
        report.check("the client that did not read was reset", good=True)
    stalled.close()
    wrong = sum(one.wrong for one in clients)
    report.check(f"clients with a gap before their end: {wrong}", good=not wrong)
    step = max(1, count // RETURNING)
    clients.sort(key=lambda one: one.ended_at or 0.0)
    return [(one.last, one.cursor) for one in clients[::step] if one.cursor], publisher.last


def returned(url: ServedProcess, held: list[tuple[int, str]], last: int, report: Report) -> None:
    """Let some come back with their cursors to the server that was started again."""
    storm = Storm(url.address, {}, len(held))
    storm.held = held
    storm.start()
    end = time.monotonic() + TIMEOUT
    try:
        while not all(one.ended or one.complete for one in storm.clients):
            assert time.monotonic() < end, "they did not catch up in time"
            storm.turn()
    finally:
        storm.close()
    good = sum(one.last == last and not one.wrong for one in storm.clients)
    missed = [last - number for number, _ in held]
    report.notes.append(f"they had missed {min(missed)} to {max(missed)} events")
    report.check(
        f"returned after the restart, and have every event once: {good} of {len(held)}",
        good=good == len(held),
    )


def hurried(url: ServedProcess, path: str, count: int, report: Report, *, group: bool) -> None:
    """Say it twice: the second signal ends all."""
    crowd = Crowd(url.address, path, count)
    url.process.terminate()
    crowd.until(lambda: any(one.ended_at for one in crowd.clients))
    # A worker takes what comes within a second for its parent's echo of the first.
    time.sleep(1.1)
    began = time.monotonic()
    if group:
        os.killpg(url.process.pid, signal.SIGTERM)
    else:
        url.process.terminate()
    crowd.to_end()
    url.process.wait(TIMEOUT)
    crowd.close()
    report.limit(f"a second signal, {count:,} streams: all has ended", time.monotonic() - began, 3)


def under_granian(count: int, seconds: float, report: Report) -> None:
    """The same, with an application of a user's own under granian."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    command = [sys.executable, "-m", "granian", "--interface", "asgi", "--port", str(port)]
    command.append("tests.integration.drained_app:app")
    with serve_command(*command, port=port, env={"DRAIN_SECONDS": str(seconds)}) as url:
        crowd = Crowd(url.address, "/bare", count)
        began = time.monotonic()
        url.process.terminate()
        crowd.to_end()
        code = url.process.wait(TIMEOUT)
        report.limit(
            f"granian has ended, with status {code}", time.monotonic() - began, seconds + 3
        )
        told = sum(one.farewell for one in crowd.clients)
        report.check(f"farewells: {told:,} of {count:,}", good=told == count)
        judge_returns(crowd.clients, began, report)
        crowd.close()
    with serve_command(*command, port=port, env={"DRAIN_SECONDS": "1000"}) as url:
        hurried(url, "/bare", count, report, group=True)


def _measure(options: Options) -> Report:
    report = Report()
    streams, seconds = options.size(10_000, 500), options.size(10, 3)
    with tempfile.TemporaryDirectory() as data:
        env = {"TIDEGATE__SERVER__DRAIN_SECONDS": str(seconds)}
        flags = ["--dev", "--data", data]
        with (
            serve_process(*flags, env=env) as url,
            httpx.Client(base_url=str(url), trust_env=False, timeout=20) as client,
        ):
            held, last = drained(url, client, streams, seconds, report)
        with serve_process(*flags, env={"TIDEGATE__SERVER__DRAIN_SECONDS": "1000"}) as url:
            wait_until(lambda: httpx.get(f"{url}/readyz", trust_env=False).status_code == 200)
            returned(url, held, last, report)
            hurried(url, STREAM, streams // 5, report, group=False)
    under_granian(options.size(500, 100), min(seconds, 5), report)
    return report


BENCHMARK = Benchmark("drain", "a graceful shutdown with 10,000 streams", _measure)
