"""An application's process, which can be restarted and takes a census on request."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import suppress

from tests.soak.programs.census import COUNT, LEAK
from tests.support.ports import free_port
from tests.support.redis_servers import HOST
from tests.support.servers import SOURCE

TIMEOUT = 120


class Node:
    """Runs `programs.node` in ``folder``, on the shortened copy in ``package``."""

    def __init__(self, folder, package, options):
        self.port = free_port()
        self.idle_connections = []
        self._folder = folder
        self._package = package
        self._options = options
        self._log = folder / ("steady.log" if options["is_steady"] else "restarted.log")
        self._process = None
        self._link = None

    async def start(self):
        self._link, their_link = socket.socketpair()
        self._link.settimeout(TIMEOUT)
        options = self._options | {"port": self.port, "census": their_link.fileno()}
        with their_link:
            self._spawn(options)
        async with asyncio.timeout(TIMEOUT):
            while not await self._responds():
                assert self.is_running, f"it did not start:\n{self._log.read_text()[-3000:]}"
                await asyncio.sleep(0.2)

    def _spawn(self, options):
        environment = os.environ | {
            "PYTHONPATH": os.pathsep.join([str(self._package), str(SOURCE.parent)]),
            "PYTHONMALLOC": "malloc",  # Python's own allocator would keep a census's memory
            "TMPDIR": str(self._folder),  # where the history file of MariaDB goes
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "tests.soak.programs.node", json.dumps(options)],
                cwd=self._folder,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                pass_fds=[options["census"]],
                start_new_session=True,
            )

    async def _responds(self):
        """Send a request, because gunicorn listens before its worker has loaded the site."""
        try:
            reader, writer = await asyncio.open_connection(HOST, self.port)
        except OSError:
            return False
        try:
            writer.write(f"GET /healthz HTTP/1.0\r\nHost: {HOST}\r\n\r\n".encode())
            return bool(await reader.read(1))
        except OSError:
            return False
        finally:
            writer.close()

    @property
    def is_running(self):
        return self._process.poll() is None

    async def stop(self):
        """Send SIGTERM, and wait for the exit."""
        self._process.terminate()
        try:
            await asyncio.to_thread(self._process.wait, TIMEOUT)
        finally:
            self.kill()

    def kill(self):
        """Kill the process and its children."""
        if self._process is None:
            return
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait(TIMEOUT)
        self._process = None
        self._link.close()
        self.close_idle_connections()

    def close_idle_connections(self):
        while self.idle_connections:
            self.idle_connections.pop().close()

    def take_census(self):
        self._link.sendall(COUNT)
        with self._link.makefile() as reply:
            return json.loads(reply.readline())

    def plant_leak(self):
        """Have the process keep one more short string."""
        self._link.sendall(LEAK)
