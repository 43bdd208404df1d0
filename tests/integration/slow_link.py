"""A slow client of `tests.integration.counted_gateway`, and a server's memory use."""

from __future__ import annotations

import re
import time
from itertools import pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from tests.support.servers import open_stream

if TYPE_CHECKING:
    from collections.abc import Sequence

    import httpx


_TYPE = re.compile(rb"^event: (.+)$", re.MULTILINE)
_NUMBER = re.compile(rb'"data":\{"n":(\d+)')


class Publisher:
    """Publishes events that are numbered from 1, over HTTP.

    Args:
        client: an HTTP client of the server.
        channel: the channel to publish to.
        pad: the bytes of padding in each event.

    Attributes:
        last: the number of the newest event.
    """

    def __init__(self, client: httpx.Client, channel: str, pad: int = 100) -> None:
        self._client = client
        self._channel = channel
        self._pad = "x" * pad
        self.last = 0

    def send(self, count: int = 1) -> None:
        """Publish a number of events in batches."""
        while count:
            batch = min(count, 1000)
            items = [
                {"channel": self._channel, "type": "m", "data": {"n": number, "pad": self._pad}}
                for number in range(self.last + 1, self.last + 1 + batch)
            ]
            answer = self._client.post("/v1/publish", json=items)
            results: list[dict[str, Any]] = answer.json()["results"]
            assert all("id" in result for result in results), answer.text[:500]
            self.last += batch
            count -= batch

    def cursor(self) -> str:
        """Return the cursor of a client that has received every event."""
        with self._client.stream("GET", "/v1/stream", params={"channel": self._channel}) as opened:
            return opened.headers["last-event-id"]


class SlowLink:
    """A client that reads at a bounded rate, and checks that each event comes once, in order.

    Args:
        address: the server's address.
        channel: the channel to follow.
        cursor: the cursor to resume from.
        last: the number of the last event before the cursor.
        bytes_a_second: the link's rate.

    Attributes:
        last: the number of the last event received.
        received: bytes so far.
        types: the types of the control frames received.
    """

    def __init__(
        self,
        address: tuple[str, int],
        channel: str,
        cursor: str,
        *,
        last: int,
        bytes_a_second: float,
    ) -> None:
        self._socket = open_stream(
            address,
            f"/v1/stream?channel={channel}",
            f"Last-Event-ID: {cursor}",
            receive_buffer=16 * 1024,
        )
        self._rate = bytes_a_second
        self._rest = b""
        self._began = time.monotonic()
        self.received = 0
        self.last = last
        self.types: list[str] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._socket.close()

    def read(self) -> None:
        """Read as many bytes as the link's rate allows.

        Raises:
            AssertionError: the stream has ended, or an event is out of sequence.
        """
        data = self._socket.recv(16 * 1024)
        assert data, f"the stream ended behind event {self.last}: {self._rest[-500:]!r}"
        self.received += len(data)
        early = self._began + self.received / self._rate - time.monotonic()
        if early > 0:
            time.sleep(early)
        *frames, self._rest = (self._rest + data).split(b"\n\n")
        for frame in frames:
            found = _TYPE.search(frame)
            if found is None:
                continue
            if found[1] != b"m":
                self.types.append(found[1].decode())
                continue
            number = _NUMBER.search(frame)
            assert number is not None, frame
            assert int(number[1]) == self.last + 1, f"event {number[1]!r} came behind {self.last}"
            self.last += 1


def memory(pid: int, what: str = "VmRSS") -> int:
    """Return a process's memory in bytes, or its peak with ``VmHWM``."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    found = re.search(rf"^{what}:\s+(\d+) kB$", status, re.MULTILINE)
    assert found is not None, status
    return int(found[1]) * 1024


def shortest_pause(times: Sequence[float]) -> float:
    """Return the shortest interval between consecutive times, in seconds."""
    return min((later - earlier for earlier, later in pairwise(times)), default=float("inf"))
