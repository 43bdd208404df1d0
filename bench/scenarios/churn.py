"""Connect and cut 500 streams a second for ten minutes, and report what is left behind.

Starts a server and holds some streams open; meanwhile others come and go, cut in turn by a reset,
by an end and by half an end, while events are published to all. In the end the server must have as
many descriptors as before, no stream that nobody holds, and no more memory than after the first
minute.
"""

from __future__ import annotations

import random
import selectors
import socket
import struct
import time
from collections import deque
from pathlib import Path
from typing import TYPE_CHECKING

import httpx

from bench.harness import Benchmark, Options, Report
from tests.integration.slow_link import memory
from tests.support.servers import ServedProcess, serve_process

if TYPE_CHECKING:
    from collections.abc import Sequence

RATE = 500
CHANNELS = 20
HISTORY = 1000
"""Events that a channel keeps unless told otherwise."""

HELD = 200
MOST_OPEN = 2000
DRIFT = 0.05
_RESET = struct.pack("ii", 1, 0)


class Churn:
    """Streams that come and go over sockets that do not block.

    Attributes:
        opened: how many were opened.
        answered: of how many the head came, and said 200.
        refused: of how many it said something else.
    """

    def __init__(self, address: tuple[str, int], rng: random.Random) -> None:
        self.opened = 0
        self.answered = 0
        self.refused = 0
        self._address = address
        self._rng = rng
        self._selector = selectors.DefaultSelector()
        self._open: deque[socket.socket] = deque()
        self._heads: dict[socket.socket, bytes] = {}
        self._queries: dict[socket.socket, str] = {}

    def open(self, channels: Sequence[int] | None = None) -> None:
        """Open a stream of some channels; by default of one to three."""
        if channels is None:
            channels = self._rng.sample(range(CHANNELS), self._rng.randint(1, 3))
        sock = socket.socket()
        self._queries[sock] = "&".join(f"channel=c{one}" for one in channels)
        sock.setblocking(False)
        sock.connect_ex(self._address)
        self._selector.register(sock, selectors.EVENT_WRITE)
        self._open.append(sock)
        self.opened += 1

    def cut(self) -> None:
        """Cut the oldest stream, one way or the other."""
        sock = self._open.popleft()
        self._selector.unregister(sock)
        self._heads.pop(sock, None)
        self._queries.pop(sock, None)
        how = self._rng.randrange(3)
        try:
            if how == 0:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            elif how == 1:
                sock.shutdown(socket.SHUT_WR)
        except OSError:
            # Not connected yet.
            pass
        sock.close()

    def turn(self, seconds: float) -> None:
        """Send the requests of those who have connected, and read what there is."""
        for key, events in self._selector.select(seconds):
            sock = key.fileobj
            assert isinstance(sock, socket.socket)
            try:
                if events & selectors.EVENT_WRITE:
                    query = self._queries.pop(sock)
                    head = f"GET /v1/stream?{query} HTTP/1.1\r\nHost: localhost\r\n\r\n"
                    sock.send(head.encode())
                    self._selector.modify(sock, selectors.EVENT_READ)
                    self._heads[sock] = b""
                else:
                    self._take(sock, sock.recv(65536))
            except BlockingIOError:
                continue
            except OSError:
                self.refused += 1
                self._open.remove(sock)
                self._selector.unregister(sock)
                sock.close()

    def _take(self, sock: socket.socket, data: bytes) -> None:
        if not data:
            raise ConnectionResetError
        head = self._heads.get(sock)
        if head is None:
            return
        head += data
        self._heads[sock] = head
        if b"\r\n\r\n" in head:
            del self._heads[sock]
            if head.startswith(b"HTTP/1.1 200"):
                self.answered += 1
            else:
                self.refused += 1

    @property
    def open_streams(self) -> int:
        """How many are open."""
        return len(self._open)


def descriptors(pid: int) -> int:
    """How many descriptors a process has."""
    return len(list(Path(f"/proc/{pid}/fd").iterdir()))


def subscribers(client: httpx.Client) -> int:
    """How many streams the server says that its channels have."""
    channels = client.get("/v1/channels").json()["channels"]
    return sum(channel["subscribers"] for channel in channels)


def fill(client: httpx.Client, load: Churn) -> None:
    """Publish to one who reads, as much as histories and rings keep: they grow no more then."""
    load.open(range(CHANNELS))
    while not load.answered:
        load.turn(0.1)
    for channel in range(CHANNELS):
        event = {"channel": f"c{channel}", "type": "m", "data": "x" * 100}
        for _ in range(HISTORY // 100):
            client.post("/v1/publish", json=[event] * 100).raise_for_status()
            # It has to be read, or it is cut.
            for _ in range(5):
                load.turn(0.01)


def churn(url: ServedProcess, report: Report, *, seconds: float) -> None:
    """Let streams come and go for a while, then check for leaks."""
    pid = url.process.pid
    with httpx.Client(base_url=str(url), trust_env=False, timeout=20) as client:
        client.get("/healthz")
        before = descriptors(pid)
        load = Churn(url.address, random.Random(1))
        fill(client, load)
        began = time.monotonic()
        settled: int | None = None
        published = 0
        while (passed := time.monotonic() - began) < seconds:
            while load.opened < RATE * passed and load.open_streams < MOST_OPEN:
                load.open()
                if load.open_streams > HELD:
                    load.cut()
            load.turn(0.01)
            if published < 10 * passed:
                published += 1
                event = {"channel": f"c{published % CHANNELS}", "type": "m", "data": "x" * 100}
                client.post("/v1/publish", json=event)
            if settled is None and passed > seconds / 10:
                settled = memory(pid)
        after = memory(pid)
        while load.open_streams:
            load.cut()
        a_second = load.opened / seconds
        report.notes.append(f"{load.opened:,} streams in {seconds:.0f} s, {a_second:.0f} a second")
        report.notes.append(f"{load.answered:,} were answered, and {published:,} events published")
        report.check(f"refused or ended by the server: {load.refused}", good=load.refused == 0)
        deadline = time.monotonic() + 30
        while (left := subscribers(client)) and time.monotonic() < deadline:
            time.sleep(0.2)
        report.check(f"subscriptions that are left: {left}", good=left == 0)
        while (open_now := descriptors(pid)) > before and time.monotonic() < deadline:
            time.sleep(0.2)
        report.check(f"descriptors: {open_now}, before {before}", good=open_now <= before)
        assert settled is not None
        drift = (after - settled) / settled
        told = f"{settled / 2**20:.1f} MiB after a tenth, {after / 2**20:.1f} MiB at the end"
        report.check(f"memory: {told}, {drift:+.1%}", good=drift < DRIFT)


def _measure(options: Options) -> Report:
    report = Report()
    with serve_process("--dev") as url:
        churn(url, report, seconds=options.size(600, 3))
    return report


BENCHMARK = Benchmark("churn", "leaks at 500 new streams per second for ten minutes", _measure)
