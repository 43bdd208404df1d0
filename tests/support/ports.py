"""Loopback ports for the servers of tests and benchmarks."""

import fcntl
import os
import random
import socket
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from pathlib import Path

# Browsers refuse port 10080. Outgoing connections use the ports from 32768.
PORTS = range(10_081, 32_000)


def free_port() -> int:
    """Return a port that no other call gets, in any process, until this process ends.

    A port is unbound until its server has started, and again during each restart.
    """
    claims, candidates = _open_claims(os.getpid())
    for port in candidates:
        with suppress(OSError):
            fcntl.lockf(claims, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, port)
            with socket.create_server(("127.0.0.1", port)):
                return port
    raise RuntimeError("This process has tried every port.")


@cache
def _open_claims(_pid: int) -> tuple[int, Iterator[int]]:
    """Return the file in which a lock on byte N claims port N, and the ports left to try."""
    path = Path(tempfile.gettempdir(), f"tidegate-test-ports-{os.getuid()}")
    candidates = random.SystemRandom().sample(PORTS, len(PORTS))
    return os.open(path, os.O_RDWR | os.O_CREAT, 0o600), iter(candidates)
