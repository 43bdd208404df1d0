import socket
from array import array
from contextlib import ExitStack

import pytest

from tests.stream.engine.pairs import BOTH_WRITES
from tidegate.stream.engine import _writes, writes


@pytest.fixture(params=BOTH_WRITES["argvalues"], ids=BOTH_WRITES["ids"])
def write_each(request):
    return request.param


@pytest.fixture
def pairs():
    """Five connections. Tests write to the first end of each, and read from the second."""
    with ExitStack() as opened:
        made = [socket.socketpair() for _ in range(5)]
        for ours, theirs in made:
            opened.enter_context(ours)
            opened.enter_context(theirs)
            ours.setblocking(False)
            theirs.setblocking(False)
        yield made


def fds_of(pairs):
    return array("i", [ours.fileno() for ours, _ in pairs])


def read(pairs):
    """Return the bytes received on each connection, which may be empty."""
    got = []
    for _, theirs in pairs:
        try:
            got.append(theirs.recv(1 << 20))
        except BlockingIOError:
            got.append(b"")
    return got


def fill(ours, data):
    """Write until there is not even room for a byte."""
    while data:
        try:
            ours.send(data)
        except BlockingIOError:
            data = data[: len(data) // 2]


def test_writes_to_every_descriptor_in_range(write_each, pairs):
    assert write_each(fds_of(pairs), 1, 4, b"abc") == (4, 3, 3)
    assert read(pairs) == [b"", b"abc", b"abc", b"abc", b""]


def test_empty_range_writes_nothing(write_each, pairs):
    assert write_each(fds_of(pairs), 2, 2, b"abc") == (2, 3, 0)
    assert read(pairs) == [b""] * 5


def test_empty_slots_are_skipped(write_each, pairs):
    fds = fds_of(pairs)
    fds[0] = fds[2] = fds[4] = -1
    assert write_each(fds, 0, 5, b"abc") == (5, 3, 2)
    assert read(pairs) == [b"", b"abc", b"", b"abc", b""]


def test_stops_at_full_socket(write_each, pairs):
    fill(pairs[2][0], b"x" * 65536)
    assert write_each(fds_of(pairs), 0, 5, b"abc") == (2, 0, 2)
    got = read(pairs)
    assert (got[1], got[3]) == (b"abc", b"")


def test_stops_at_partial_write(write_each, pairs):
    size = 1 << 25
    with socket.create_server(("127.0.0.1", 0)) as server:
        ours = socket.create_connection(server.getsockname())
        theirs, _ = server.accept()
    with ours, theirs:
        ours.setblocking(False)
        fds = array("i", [ours.fileno(), pairs[0][0].fileno()])
        at, sent, written = write_each(fds, 0, 2, b"x" * size)
    assert (at, written) == (0, 0)
    assert 0 < sent < size
    assert read(pairs) == [b""] * 5


def test_stops_at_closed_peer_without_sigpipe(write_each, pairs):
    pairs[3][1].close()
    assert write_each(fds_of(pairs), 0, 5, b"abc") == (3, -1, 3)


def test_stops_at_closed_descriptor(write_each, pairs):
    fds = fds_of(pairs)
    pairs[1][0].close()
    assert write_each(fds, 0, 5, b"abc") == (1, -1, 1)


def test_out_of_range_index_raises(write_each, pairs):
    with pytest.raises(IndexError):
        write_each(fds_of(pairs), 4, 6, b"abc")


def test_c_extension_is_used():
    assert writes.COMPILED
    assert writes.write_each is _writes.write_each
