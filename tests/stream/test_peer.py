import contextlib
import os
import socket
import time

import pytest

from tests.stream.engine.pairs import ignore_all_that_comes
from tests.support.servers import wait_until
from tidegate.stream.peer import borrowed, has_vanished, reset_on_close, unread


@pytest.fixture
def pair():
    with socket.create_server(("127.0.0.1", 0)) as server:
        theirs = socket.create_connection(server.getsockname())
        ours, _ = server.accept()
    with ours, theirs:
        yield ours, theirs


def test_a_borrowed_descriptor_stays_open(pair):
    ours, theirs = pair
    with borrowed(ours.fileno()) as sock:
        sock.send(b"x")
    ours.send(b"y")
    wait_until(lambda: theirs.recv(2, socket.MSG_PEEK) == b"xy")


def test_idle_peer_is_alive(pair):
    ours, theirs = pair
    ignore_all_that_comes(theirs)
    assert not has_vanished(ours.fileno(), 0.0)


@pytest.mark.slow
def test_unacknowledging_peer_is_dead_after_timeout(pair):
    ours, theirs = pair
    ignore_all_that_comes(theirs)
    ours.send(b"x")
    assert not has_vanished(ours.fileno(), 60.0)
    wait_until(lambda: has_vanished(ours.fileno(), 0.05))


@pytest.mark.slow
def test_non_reading_peer_is_alive(pair):
    ours, _ = pair
    ours.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            ours.send(b"x" * 65536)
    end = time.monotonic() + 1.0
    while time.monotonic() < end:
        # His kernel answers the probes, whose pauses grow: 0.2 s, 0.4 s, ...
        assert not has_vanished(ours.fileno(), 1.0)


@pytest.mark.slow
def test_dead_peer_with_closed_window_is_detected(pair):
    ours, theirs = pair
    ours.setblocking(False)
    with contextlib.suppress(BlockingIOError):
        while True:
            ours.send(b"x" * 65536)
    ignore_all_that_comes(theirs)
    wait_until(lambda: has_vanished(ours.fileno(), 0.5))


def test_peer_with_recent_send_is_alive(pair):
    ours, theirs = pair
    time.sleep(0.1)  # he has not been heard of for so long
    ignore_all_that_comes(theirs)
    ours.send(b"x")
    assert not has_vanished(ours.fileno(), 0.05)


def test_non_tcp_descriptors_are_never_dead():
    ours, theirs = socket.socketpair()
    with ours, theirs:
        ours.send(b"x")
        assert not has_vanished(ours.fileno(), 0.0)
        assert not has_vanished(os.open("/dev/null", os.O_RDONLY), 0.0)


def test_unread_bytes_are_counted(pair):
    ours, theirs = pair
    ignore_all_that_comes(theirs)
    ours.send(b"x" * 1000)
    assert unread(ours.fileno()) == 1000


def test_a_reset_on_close_reaches_a_peer_that_has_not_read(pair):
    ours, theirs = pair
    reset_on_close(ours)
    ours.close()
    with pytest.raises(ConnectionResetError):
        theirs.recv(1)
