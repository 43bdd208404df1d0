"""Detached sockets without a server: the engine writes to one end of each connection."""

from __future__ import annotations

import asyncio
import socket
from contextlib import contextmanager
from typing import TYPE_CHECKING

from tests.support.servers import eventually
from tidegate.channel import Channel
from tidegate.sse import Decoder
from tidegate.stream.detach import DetachedSocket
from tidegate.stream.engine import _writes
from tidegate.stream.engine.writes import write_each_in_python
from tidegate.stream.feed import ChannelFeed
from tidegate.stream.options import intern_options

if TYPE_CHECKING:
    from tidegate.stream.engine import Engine


BOTH_WRITES = {"argvalues": [_writes.write_each, write_each_in_python], "ids": ["c", "python"]}
"""For `pytest.mark.parametrize`: `write_each` as those with and without a compiler have it."""


class Client:
    """The client's end of a connection, and the bytes that it has read."""

    def __init__(self, sock, *, chunked):
        self.sock = sock
        self.raw = b""
        self.reset = False
        self.over = False
        self._chunked = chunked

    def read(self):
        """Read the available bytes."""
        while not self.over:
            try:
                data = self.sock.recv(65536)
            except BlockingIOError:
                break
            except ConnectionResetError:
                self.reset = self.over = True
                break
            self.raw += data
            self.over = not data
        return self

    @property
    def body(self):
        return dechunked(self.raw) if self._chunked else self.raw

    @property
    def events(self):
        return Decoder().feed(self.read().body)

    @property
    def ids(self):
        return [int(event.id) for event in self.events if event.type == "n"]

    @property
    def types(self):
        return [event.type for event in self.events]

    async def until(self, condition):
        """Read until a condition on this client holds."""
        await eventually(lambda: condition(self.read()))
        return self


def dechunked(raw):
    """Remove the chunked encoding from the part of a body that was read."""
    parts, at = [], 0
    while (end := raw.find(b"\r\n", at)) >= 0:
        size = int(raw[at:end], 16)
        parts.append(raw[end + 2 : end + 2 + size])
        at = end + 2 + size + 2
    return b"".join(parts)


def feed_of(channel, **options):
    return ChannelFeed(channel.subscribe(**options))


@contextmanager
def clients_of(engine: Engine):
    """Create clients of the engine, and close them all at the end."""
    made = []

    def add(
        feed, *, chunked=True, buffer=None, room=None, heartbeat=15.0, write_timeout=30.0, **options
    ):
        ours, theirs = _connection(buffer, buffer if room is None else room)
        ours.setblocking(False)
        theirs.setblocking(False)
        client = Client(theirs, chunked=chunked)
        made.append(client)
        taken = DetachedSocket(ours.detach(), chunked=chunked, peer="test")
        shared = intern_options(heartbeat=heartbeat, write_timeout=write_timeout)
        client.record = engine.add(taken, feed, options=shared, **{"first": (), **options})
        return client

    try:
        yield add
    finally:
        engine.close()
        for client in made:
            client.sock.close()


def _connection(buffer, room):
    with socket.create_server(("127.0.0.1", 0)) as server:
        if room is not None:
            server.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, room)
        theirs = socket.socket()
        if buffer is not None:
            theirs.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer)
        theirs.connect(server.getsockname())
        ours, _ = server.accept()
    return ours, theirs


async def turns_until(condition):
    """Run the event loop one iteration at a time, so that a test can stop mid-operation."""
    for _ in range(1_000_000):
        if condition():
            return
        await asyncio.sleep(0)
    raise AssertionError(f"not within a million turns: {condition}")


def filled(**options):
    """Create a channel that admits many subscribers."""
    return Channel("c", max_subscribers=100_000, **options)


def ignore_all_that_comes(sock):
    """Make the kernel drop every segment to a socket, so the peer gets no ACK, FIN or RST."""
    # 21 is Linux's IP_MINTTL, which needs no privileges. Segments arrive with a TTL of 64.
    sock.setsockopt(socket.IPPROTO_IP, 21, 255)
