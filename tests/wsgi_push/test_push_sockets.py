"""The descriptor that a pushed stream takes from the WSGI server."""

import os
import socket
from contextlib import closing

import pytest

from tidegate.live.wsgi.push.sockets import Interception, close_client

pytestmark = pytest.mark.linux


@pytest.fixture
def high_descriptors():
    """Allow descriptors from 1024 on, which a pushed stream prefers."""
    import resource

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def test_a_program_that_the_worker_executes_inherits_no_client_socket(high_descriptors):
    server, client = socket.socketpair()
    with server, client, closing(Interception(server.fileno())) as interception:
        fd = interception.take(b"head")
        try:
            assert client.recv(4) == b"head"
            assert not os.get_inheritable(fd)
        finally:
            close_client(fd)
