"""Starts programs by forking a process that has already imported Tidegate's dependencies.

Those imports take four fifths of a start, and a run restarts hundreds of processes. Each program
still imports Tidegate itself, from its own ``PYTHONPATH``.
"""

import atexit
import functools
import gc
import importlib
import json
import os
import random
import runpy
import select
import signal
import socket
import subprocess
import sys
import time
from contextlib import suppress
from pathlib import Path

PRELOADED = """
    asyncpg fastapi httpx jwt msgspec nats prometheus_client psycopg redis.asyncio
    sqlalchemy.dialects.mysql sqlalchemy.dialects.postgresql sqlalchemy.dialects.sqlite
    sqlalchemy.ext.asyncio sqlalchemy.orm starlette.applications typer uvicorn
""".split()  # noqa: SIM905


class Child:
    """Runs ``python -m ARGUMENTS``, with the part of `subprocess.Popen` that tests need."""

    def __init__(self, arguments, env, log):
        own_input, stdin = os.pipe()
        self._status, own_status = socket.socketpair(type=socket.SOCK_SEQPACKET)
        request = json.dumps([arguments, env, Path.cwd()], default=str).encode()
        with own_status:
            socket.send_fds(_start_server(), [request], [own_input, log, own_status.fileno()])
        os.close(own_input)
        self.stdin = os.fdopen(stdin, "wb", buffering=0)
        self._status.settimeout(120)
        self.pid, self.returncode = int(self._status.recv(64)), None

    def poll(self, timeout=0):
        if self.returncode is None and select.select([self._status], [], [], timeout)[0]:
            self.returncode = int(self._status.recv(64) or -signal.SIGKILL)
        return self.returncode

    def wait(self, timeout):
        assert self.poll(timeout) is not None, f"process {self.pid} is still running"
        return self.returncode

    def send_signal(self, number):
        if self.poll() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def close(self):
        with self.stdin, self._status:
            self.send_signal(signal.SIGKILL)
            self.wait(120)


@functools.cache
def _start_server():
    """Return the socket for requests. The server exits when it is closed."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    env = {name: value for name, value in os.environ.items() if name != "PYTHONDONTWRITEBYTECODE"}
    with theirs:
        command = [sys.executable, "-u", "-P", "-Xfaulthandler", __file__]
        server = subprocess.Popen(command, stdin=theirs, stdout=subprocess.DEVNULL, env=env)
    atexit.register(server.wait, 120)
    atexit.register(ours.close)
    return ours


def _serve():
    """Return only in a forked child, with its request."""
    requests = socket.socket(fileno=os.dup(0))
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    while True:
        request, descriptors, *_ = socket.recv_fds(requests, 1 << 20, 3)
        if not request:
            sys.exit()
        if not os.fork():
            break
        for descriptor in descriptors:
            os.close(descriptor)
    requests.close()
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    stdin, log, status = descriptors
    for source, target in (stdin, 0), (log, 1), (log, 2):
        os.dup2(source, target)
    if pid := os.fork():  # This process stays to report the exit status.
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        with suppress(OSError):
            os.write(status, b"%d" % pid)
            os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
        os._exit(0)
    for descriptor in descriptors:
        os.close(descriptor)
    return json.loads(request)


def _main():
    for name in PRELOADED:
        importlib.import_module(name)
    gc.freeze()
    sys.argv, env, folder = _serve()
    os.environ.clear()
    os.environ.update(env)
    os.chdir(folder)
    sys.path[:0] = env["PYTHONPATH"].split(os.pathsep)
    time.sleep(random.uniform(0, 1))  # A real restart leaves the process down for a while.
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    _main()
