"""Keep a server waiting in every way there is, and report when it lets go of each client.

Connections without a request, heads that come byte by byte or never end, on new and on kept
connections, slow bodies, answers that are not read, and peers whose packets are dropped: each must
be closed within its documented time, and meanwhile the server has to answer, and to deliver what is
published.

It runs in a network namespace of its own, where a second one is made for the peers that vanish.
"""

from __future__ import annotations

import ctypes
import os
import pickle
import socket
import subprocess
import sys
import threading
import time
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Final, cast

import httpx

from bench.harness import Benchmark, Options, Report
from tests.integration.slow_link import Publisher
from tests.support.servers import ServedProcess, open_stream, read_until, serve_process

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

TOKEN = "slow"
HERE, AWAY = "10.99.0.1", "10.99.0.2"
SLACK = 3.0

HEAD = 10.0
BODY = 30.0
UNREAD = 30.0
HEARTBEAT, WRITE = 15.0, 30.0
"""Seconds, as they are documented."""

_CLONE_NEWNET: Final = 0x40000000


class Kind:
    """Clients that keep a server waiting in one way.

    Args:
        name: which.
        limit: seconds within which all must be closed.
        first: what is sent at once.
        drip: what follows, a byte in every half second, again and again.
        burst: bytes that follow instead, all the time.
        reads: whether they read what comes.
    """

    def __init__(
        self,
        name: str,
        limit: float,
        first: bytes = b"",
        drip: bytes = b"",
        *,
        burst: int = 0,
        reads: bool = True,
    ) -> None:
        self.name = name
        self.limit = limit
        self.first = first
        self.drip = drip
        self.burst = burst
        self.reads = reads
        self.open: dict[socket.socket, float] = {}
        self.times: list[float] = []
        self._at = 0

    def start(self, address: tuple[str, int], count: int) -> None:
        """Connect so many."""
        for _ in range(count):
            sock = socket.socket()
            if not self.reads:
                sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            sock.settimeout(20)
            sock.connect(address)
            if self.first:
                sock.sendall(self.first)
            sock.setblocking(False)
            self.open[sock] = time.monotonic()

    def turn(self) -> None:
        """Send what is due, and see who has been closed."""
        data = self.drip[self._at % len(self.drip) :][:1] if self.drip else b""
        self._at += 1
        for sock, since in list(self.open.items()):
            if self._is_closed(sock, data or b"z" * self.burst):
                self.times.append(time.monotonic() - since)
                del self.open[sock]
                sock.close()

    def _is_closed(self, sock: socket.socket, data: bytes) -> bool:
        try:
            if data:
                sock.send(data)
            if not self.reads:
                return bool(sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
            while sock.recv(65536):
                pass
        except BlockingIOError:
            return False
        except OSError:
            return True
        return True


class Guest(threading.Thread):
    """Asks the server whether it lives, and publishes, all the time.

    Attributes:
        worst: the longest that an answer took, in seconds.
    """

    def __init__(self, url: str, publisher: Publisher) -> None:
        super().__init__()
        self.worst = 0.0
        self.publisher = publisher
        self.over = threading.Event()
        self._url = url

    def run(self) -> None:
        with httpx.Client(base_url=self._url, trust_env=False, timeout=20) as client:
            while not self.over.wait(0.1):
                began = time.monotonic()
                client.get("/healthz").raise_for_status()
                self.publisher.send()
                self.worst = max(self.worst, time.monotonic() - began)


def request(line: str, *headers: str) -> bytes:
    """Return a request's head."""
    guard = f"Authorization: Bearer {TOKEN}"
    return "\r\n".join([f"{line} HTTP/1.1", "Host: 127.0.0.1", guard, *headers, "", ""]).encode()


def kinds(connects: int) -> list[tuple[Kind, int]]:
    """Return all ways of being slow, and how many clients each has."""
    begun = request("GET /healthz")[:-2] + b"X-Slow: "
    body = request("POST /v1/publish", "Content-Type: application/json", "Content-Length: 9999")
    chunked = request("POST /session", "Transfer-Encoding: chunked")
    return [
        (Kind("connects without a request", HEAD), connects),
        (Kind("heads that come byte by byte", HEAD, b"G", begun[1:] + b"z" * 999), 100),
        (Kind("heads that never end", HEAD, begun, burst=4096), 20),
        (Kind("second heads byte by byte", HEAD, request("GET /healthz") + b"G", begun[1:]), 100),
        (Kind("blank lines instead of a head", 2 * HEAD, b"\r\n", b"\r\n"), 20),
        (Kind("bodies that come byte by byte", BODY, body + b"[", b" "), 100),
        (Kind("chunked bodies likewise", BODY, chunked, b"1\r\n \r\n"), 100),
        (
            Kind(
                "answers that are not read",
                UNREAD,
                request("GET /v1/channels/large/history?limit=1000"),
                reads=False,
            ),
            20,
        ),
    ]


class Elsewhere:
    """A network of its own behind one link, whose packets can be dropped.

    Args:
        pid: a process in this network.
    """

    def __init__(self, pid: int) -> None:
        self._libc = ctypes.CDLL(None, use_errno=True)
        self._here = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        self._check(self._libc.unshare(_CLONE_NEWNET))
        self._there = os.open("/proc/thread-self/ns/net", os.O_RDONLY)
        ip(f"link add name away type veth peer name here netns {pid}")
        ip(f"address add {AWAY}/24 dev away")
        ip("link set away up")
        self._check(self._libc.setns(self._here, _CLONE_NEWNET))
        ip(f"address add {HERE}/24 dev here")
        ip("link set here up")

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make sockets there: this thread's."""
        self._check(self._libc.setns(self._there, _CLONE_NEWNET))
        try:
            yield
        finally:
            self._check(self._libc.setns(self._here, _CLONE_NEWNET))

    def vanish(self) -> None:
        """Let everything that is sent there be dropped: nobody has the address any more."""
        with self.entered():
            ip(f"address del {AWAY}/24 dev away")

    def _check(self, result: int) -> None:
        if result:
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))


def ip(arguments: str) -> None:
    """Run ``ip``."""
    subprocess.run(["ip", *arguments.split()], check=True, timeout=20)


def held(address: str) -> int:
    """Count this network's connections to an address that a process still has."""
    wanted = f"{int.from_bytes(socket.inet_aton(address), 'little'):08X}:"
    rows = [line.split() for line in Path("/proc/net/tcp").read_text().splitlines()[1:]]
    return sum(row[2].startswith(wanted) and row[9] != "0" for row in rows)


def vanished(url: ServedProcess) -> list[socket.socket]:
    """Connect from elsewhere, in every state of a request, and vanish."""
    elsewhere = Elsewhere(url.process.pid)
    port = url.address[1]
    body = request("POST /v1/publish", "Content-Length: 9999") + b"["
    firsts = [b"", request("GET /healthz")[:-2], body, request("GET /v1/stream?channel=room")]
    socks = []
    with elsewhere.entered():
        for first in firsts:
            for _ in range(25):
                sock = socket.create_connection((HERE, port), timeout=20)
                sock.sendall(first)
                socks.append(sock)
    for sock in socks[-25:]:
        read_until(sock, b"stream_open")
    elsewhere.vanish()
    return socks


def run(url: ServedProcess, connects: int, report: Report, *, alone: bool) -> None:
    """Let all of them come at once."""
    headers = {"Authorization": f"Bearer {TOKEN}"}
    with httpx.Client(base_url=str(url), trust_env=False, timeout=20, headers=headers) as client:
        large = Publisher(client, "large", pad=2000)
        for _ in range(10):
            large.send(100)
        publisher = Publisher(client, "room", pad=10)
        live = open_stream(url.address, "/v1/stream?channel=room", f"Authorization: Bearer {TOKEN}")
        read_until(live, b"stream_open")
        began = time.monotonic()
        gone = vanished(url) if alone else []
        all_kinds = kinds(connects)
        for kind, count in all_kinds:
            kind.start(url.address, count)
        guest = Guest(str(url), publisher)
        guest.start()
        try:
            vanished_for = watch([kind for kind, _ in all_kinds], began)
        finally:
            guest.over.set()
            guest.join(20)
        last = b'"n":%d' % publisher.last
        report.check(
            "a live client got all that was published", good=last in read_until(live, last)
        )
        live.close()
    for kind, count in all_kinds:
        name = f"{kind.name}: {len(kind.times):,} of {count:,} closed, the last one after"
        report.limit(name, max(kind.times, default=0), kind.limit + SLACK)
        report.check(f"{kind.name}: all are closed", good=not kind.open)
    if alone:
        limit = HEARTBEAT + WRITE + SLACK
        report.limit(f"{len(gone)} peers that vanished: let go of after", vanished_for, limit)
    for sock in gone:
        sock.close()
    report.limit("the longest that another client waited for an answer", guest.worst, 1)


def watch(waiting: Sequence[Kind], began: float) -> float:
    """Be slow until all have been closed; return how long those were held that vanished."""
    end = began + HEARTBEAT + WRITE + 2 * SLACK
    vanished_for = 0.0
    while time.monotonic() < end:
        for kind in waiting:
            kind.turn()
        if held(AWAY):
            vanished_for = time.monotonic() - began
        elif not any(kind.open for kind in waiting):
            break
        time.sleep(0.5)
    return vanished_for


def namespace() -> list[str] | str:
    """Return the command that runs another one in a network of its own, or why there is none."""
    reason = ""
    for options in (["--net"], ["--net", "--map-root-user"]):
        command = ["unshare", *options]
        try:
            done = subprocess.run(
                [*command, "ip", "link", "add", "name", "a", "type", "veth", "peer", "name", "b"],
                capture_output=True,
                text=True,
                timeout=20,
                check=False,
            )
        except FileNotFoundError:
            return "unshare is not installed (package util-linux)"
        if done.returncode == 0:
            return command
        reason = done.stderr.strip()
    return reason


def _serve(connects: int, *, alone: bool) -> Report:
    report = Report()
    # The peers that vanish come from another network.
    host = ["--host", "0.0.0.0"] if alone else []
    with serve_process(*host, env={"TIDEGATE_TOKEN": TOKEN}) as url:
        run(url, connects, report, alone=alone)
    return report


def _measure(options: Options) -> Report:
    command, connects = namespace(), options.size(1000, 50)
    if isinstance(command, str):
        report = _serve(connects, alone=False)
        report.failures.append(f"peers that vanish were not tried, no network namespace: {command}")
        return report
    command += [sys.executable, "-m", __name__, str(connects)]
    return cast("Report", pickle.loads(subprocess.check_output(command, timeout=300)))


BENCHMARK = Benchmark("slow_clients", "when stalled clients are disconnected", _measure)

if __name__ == "__main__":  # in the network namespace
    ip("link set lo up")
    pickle.dump(_serve(int(sys.argv[1]), alone=True), sys.stdout.buffer)
