"""SSE clients that check every delivery, and the cost of resuming them."""

from __future__ import annotations

import re
import selectors
import socket
import time
from typing import TYPE_CHECKING, NamedTuple

import httptools
import httpx

from bench.harness import read_cpu_seconds
from bench.streams.measure import MeasureFailed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from bench.centrifugo.servers import Server

_MARK = re.compile(rb"@(load:\w+)#(\d+)@")
_TIMEOUT = 60
_CONNECTING = 100


class Resume(NamedTuple):
    """A kind of resume: how many events each client has missed, and how it connects."""

    name: str
    missed: int
    is_shared: bool = False
    has_token: bool = False


def build_data(channel: str, number: int) -> str:
    return f"@{channel}#{number}@".ljust(200, "x")


class Stream:
    """One client. It expects the events of `build_data` in order, starting at `expected`."""

    def __init__(
        self, channel: str, expected: int = 0, opening: bytes = b"", token: str = ""
    ) -> None:
        self.channel = channel
        self.expected = expected
        self.opening = opening
        self.token = token
        self.is_recovered = False  # set when the server says that it continues from the cursor
        self.received_at = 0.0
        self.parser = httptools.HttpResponseParser(self)
        self._rest = b""

    def on_body(self, data: bytes) -> None:
        frames, _, self._rest = (self._rest + data).rpartition(b"\n\n")
        if not self.opening and b'"epoch"' in frames:
            self.opening = frames
        if b'"recovered":true' in frames:
            self.is_recovered = True
        if b"state_resync_required" in frames:
            raise MeasureFailed(f"{self.channel} received a resync: {frames!r}")
        for channel, number in _MARK.findall(frames):
            if (channel.decode(), int(number)) != (self.channel, self.expected):
                raise MeasureFailed(f"{self.channel} expected {self.expected}: {frames!r}")
            self.expected += 1
            self.received_at = time.monotonic()


class Clients:
    """Streams that are read only while the caller waits."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._selector = selectors.DefaultSelector()
        self._sockets: list[socket.socket] = []

    def __enter__(self) -> Clients:
        return self

    def __exit__(self, *_: object) -> None:
        self._selector.close()
        for connection in self._sockets:
            connection.close()

    def connect(self, streams: Iterable[Stream], ready: Callable[[Stream], object]) -> None:
        """Open the streams, 100 at a time, and wait until each is `ready`."""
        waiting: list[Stream] = []
        for stream in streams:
            waiting = self.wait([*waiting], ready, leave=_CONNECTING - 1)
            request = self._server.build_request(stream.channel, stream.opening, stream.token)
            connection = socket.create_connection(("127.0.0.1", self._server.port), _TIMEOUT)
            self._sockets.append(connection)
            connection.sendall(request)
            self._selector.register(connection, selectors.EVENT_READ, (connection, stream))
            waiting.append(stream)
        self.wait(waiting, ready)

    def wait(
        self, streams: Iterable[Stream], ready: Callable[[Stream], object], leave: int = 0
    ) -> list[Stream]:
        """Read until at most `leave` of `streams` are not `ready`, and return those."""
        waiting = {stream for stream in streams if not ready(stream)}
        deadline = time.monotonic() + _TIMEOUT
        while len(waiting) > leave:
            if time.monotonic() > deadline:
                raise MeasureFailed(f"{len(waiting)} streams still wait after {_TIMEOUT} s")
            waiting.difference_update(stream for stream in self._read(1) if ready(stream))
        return list(waiting)

    def settle(self, seconds: float) -> None:
        """Keep reading, so that late duplicates are found."""
        deadline = time.monotonic() + seconds
        while (left := deadline - time.monotonic()) > 0:
            self._read(left)

    def _read(self, timeout: float) -> list[Stream]:
        readable = [key.data for key, _ in self._selector.select(timeout)]
        for connection, stream in readable:
            if not (data := connection.recv(1 << 16)):
                raise MeasureFailed(f"the server closed the stream of {stream.channel}")
            stream.parser.feed_data(data)
        return [stream for _, stream in readable]


def publish(server: Server, channels: Sequence[str], numbers: Iterable[int]) -> None:
    events = [
        {"channel": channel, "data": build_data(channel, number)}
        for number in numbers
        for channel in channels
    ]
    url = f"http://127.0.0.1:{server.port}"
    with httpx.Client(base_url=url, timeout=_TIMEOUT, trust_env=False) as api:
        for first in range(0, len(events), 200):
            batch = events[first : first + 200]
            if server.is_tidegate:
                response = api.post("/v1/publish", json=[e | {"type": "tick"} for e in batch])
            else:
                response = api.post(
                    "/api/batch", json={"commands": [{"publish": e} for e in batch]}
                )
            if response.text.count('"epoch"') != len(batch):
                raise MeasureFailed(f"publishing failed: {response.text[:500]}")


def _check_tokens_are_verified(server: Server) -> None:
    """Both servers admit anonymous clients, so a token that they ignored would go unnoticed."""
    token = server.sign_token("load:0", key="another key than the one that the server has")
    with socket.create_connection(("127.0.0.1", server.port), _TIMEOUT) as connection:
        connection.sendall(server.build_request("load:0", token=token))
        with connection.makefile("rb") as response:
            for line in response:
                if line.startswith(b"HTTP/1.1 401") or b"invalid token" in line:
                    return
                if b'"epoch"' in line:
                    break
    raise MeasureFailed("the server did not reject a token with a wrong signature")


def measure_resume(server: Server, count: int, case: Resume) -> list[float]:
    """Resume `count` clients. Return the server's and Redis's µs of CPU for each."""
    if case.has_token:
        _check_tokens_are_verified(server)
    channels = ["load:all"] if case.is_shared else [f"load:{n}" for n in range(count)]
    publish(server, channels, [0])
    # These streams have no token, so that the server has cached none, like a new node.
    earlier = [Stream(channel, 1) for channel in channels]
    with Clients(server) as clients:
        clients.connect(earlier, lambda stream: stream.opening)
    time.sleep(1.5)  # both servers keep an empty channel for a second
    publish(server, channels, range(1, case.missed + 1))
    streams = []
    for closed in earlier * (count // len(earlier)):
        token = server.sign_token(closed.channel) if case.has_token else ""
        streams.append(Stream(closed.channel, 1, closed.opening, token))

    before = {pid: read_cpu_seconds(pid) for pid in (server.pid, server.redis_pid) if pid}
    with Clients(server) as clients:
        clients.connect(streams, lambda s: s.is_recovered and s.expected > case.missed)
        clients.settle(0.2)
        costs = [1e6 * (read_cpu_seconds(pid) - start) / count for pid, start in before.items()]
        # Without a missed event, only a new event shows that a stream works.
        next_number = case.missed + 1
        publish(server, channels, [next_number])
        clients.wait(streams, lambda stream: stream.expected > next_number)
    return costs
