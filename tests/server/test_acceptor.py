"""The acceptor serves, closes or hands over every connection, whatever the client sends."""

import asyncio
import errno
import socket
import struct
import time

import pytest

from tests.server.two_ways import listener, request, serving
from tests.support.servers import eventually
from tidegate.stream._uvicorn.acceptor import Acceptor
from tidegate.stream.descriptors import FdBudget

HEALTH = request("/healthz")


@pytest.fixture
async def served():
    async with serving() as served:
        yield served


async def test_fragmented_request_is_reassembled(served):
    data = request("/v1/stream?channel=room")
    reader, writer = await served.connect()
    for at in range(0, len(data), 7):
        writer.write(data[at : at + 7])
        await asyncio.sleep(0)
    await reader.readuntil(b"stream_open")
    writer.close()


async def test_late_request_is_served(served):
    reader, writer = await served.connect()
    await eventually(lambda: served.acceptor.silent == 1)
    writer.write(HEALTH)
    await reader.readuntil(b"alive")
    assert served.acceptor.silent == 0
    # It is kept, and the next request is another protocol's.
    writer.write(HEALTH)
    await reader.readuntil(b"alive")
    writer.close()


async def test_pipelined_requests_are_answered_in_order(served):
    reader, writer = await served.connect()
    writer.write(HEALTH + request("/capabilities") + HEALTH)
    for part in (b"alive", b"features", b"alive"):
        await reader.readuntil(part)
    writer.close()


@pytest.mark.parametrize("how", ["close", "reset"])
async def test_silent_disconnect_releases_the_connection(served, how):
    sock = socket.create_connection(served.address)
    await eventually(lambda: served.acceptor.silent == 1)
    if how == "reset":
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    sock.close()
    await eventually(lambda: served.acceptor.silent == 0)
    assert b"alive" in await served.ask(HEALTH)


async def test_silent_connection_times_out():
    async with serving(idle_timeout=0.05) as served:
        reader, _ = await served.connect()
        assert await reader.read() == b""
        assert served.acceptor.silent == 0


async def test_timeout_serves_unread_requests_and_closes_only_silent_connections():
    """More requests have arrived than one loop iteration reads, and all are overdue."""
    async with serving(idle_timeout=0.05) as served:
        now = 0.0
        served.acceptor._now = lambda: now
        clients = [await served.connect() for _ in range(100)]
        await eventually(lambda: served.acceptor.silent == len(clients))
        for _, writer in clients[::2]:
            writer.write(HEALTH)
        now = 1.0
        time.sleep(0.1)  # noqa: ASYNC251 - a busy loop, whose timer becomes due
        for reader, _ in clients[::2]:
            await reader.readuntil(b"alive")
        for reader, _ in clients[1::2]:
            assert await reader.read() == b""


async def test_silent_connection_times_out_under_steady_traffic():
    async with serving(idle_timeout=0.05) as served:
        reader, _ = await served.connect()
        async with asyncio.timeout(60):
            while not reader.at_eof():
                with socket.create_connection(served.address) as other:
                    await asyncio.sleep(0)
                    await asyncio.sleep(0)
                    other.send(b"G")
        assert await reader.read() == b""


async def test_close_drops_silent_connections():
    async with serving() as served:
        reader, _ = await served.connect()
        await eventually(lambda: served.acceptor.silent == 1)
        served.acceptor.close()
        assert await reader.read() == b""


async def test_half_closed_client_gets_its_response(served):
    reader, writer = await served.connect()
    writer.write(HEALTH)
    writer.write_eof()
    assert b"alive" in await reader.read()


@pytest.mark.slow
async def test_concurrent_connections_are_served(served):
    answers = await asyncio.gather(*(served.ask(HEALTH) for _ in range(300)))
    assert all(b"alive" in answer for answer in answers)


class Unwatching:
    """An epoll object whose registrations fail."""

    def __init__(self, epoll):
        self._epoll = epoll

    def register(self, *_):
        raise OSError(errno.ENOSPC, "No space left on device")

    def __getattr__(self, name):
        return getattr(self._epoll, name)


async def test_epoll_failure_closes_only_that_connection(served, monkeypatch, caplog):
    monkeypatch.setattr(served.acceptor, "_epoll", Unwatching(served.acceptor._epoll))
    # All come before the loop has its next turn.
    socks = [socket.create_connection(served.address) for _ in range(3)]
    for sock in (socks[0], socks[2]):
        sock.sendall(HEALTH)
    streams = [await asyncio.open_connection(sock=sock) for sock in socks]
    for at in (0, 2):
        assert b"alive" in await streams[at][0].readuntil(b"alive")
    assert await streams[1][0].read() == b""
    assert "with epoll" in caplog.text
    for _, writer in streams:
        writer.close()


class Full:
    """A listener that temporarily fails as if the process had no descriptors left."""

    def __init__(self, sock):
        self._sock = sock
        self.refusals = 1

    def accept(self):
        if self.refusals:
            self.refusals -= 1
            raise OSError(errno.EMFILE, "Too many open files")
        return self._sock.accept()

    def __getattr__(self, name):
        if name == "_accept":
            # As in a Python whose sockets have none.
            raise AttributeError(name)
        return getattr(self._sock, name)


async def test_descriptor_exhaustion_warns_and_retries(served, monkeypatch, caplog):
    monkeypatch.setattr("tidegate.stream._uvicorn.acceptor._FULL_SECONDS", 0.05)
    with listener() as sock:
        async with Acceptor(Full(sock), served.server, served.fast_path):
            reader, writer = await asyncio.open_connection(*sock.getsockname())
            writer.write(HEALTH)
            await reader.readuntil(b"alive")
            writer.close()
            await writer.wait_closed()
    assert [record.levelname for record in caplog.records] == ["WARNING"]


async def test_low_descriptors_evict_silent_connections(served):
    fd_budget = FdBudget(lambda: 3 - acceptor.silent, reserve=0)
    with listener() as sock:
        async with Acceptor(sock, served.server, served.fast_path, fd_budget=fd_budget) as acceptor:
            connected = [await asyncio.open_connection(*sock.getsockname()) for _ in range(5)]
            await eventually(connected[1][0].at_eof)
            connected[4][1].write(HEALTH)
            assert b"alive" in await connected[4][0].readuntil(b"alive")
            for _, writer in connected:
                writer.close()


async def test_without_spare_descriptors_the_newest_connection_can_still_send(served):
    exhausted = FdBudget(lambda: 0)
    with listener() as sock:
        async with Acceptor(sock, served.server, served.fast_path, fd_budget=exhausted) as acceptor:
            reader, writer = await asyncio.open_connection(*sock.getsockname())
            await eventually(lambda: acceptor.silent)
            writer.write(HEALTH)
            assert b"alive" in await reader.readuntil(b"alive")
            writer.close()
