"""TCP proxies that can partition one process from its servers."""

import asyncio
import re
import threading
from collections import defaultdict
from contextlib import contextmanager, suppress
from functools import partial

import uvloop

from tests.support.redis_servers import HOST


class Network:
    """Named links. As with TCP, what was sent during a partition arrives when it ends."""

    def __enter__(self):
        self._servers = []
        self._connected = defaultdict(asyncio.Event)
        self._closing = asyncio.Event()
        self._loop = uvloop.new_event_loop()
        self._thread = threading.Thread(target=self._run)
        self._thread.start()
        return self

    def __exit__(self, *exc_info):
        self._loop.call_soon_threadsafe(self._closing.set)
        self._thread.join(30)

    def _run(self):
        with asyncio.Runner(loop_factory=lambda: self._loop) as runner:
            runner.run(self._closing.wait())
            for server in self._servers:
                server.close()

    def route(self, link, url):
        """Return a URL that reaches the same servers through the link."""

        def replace(match):
            listening = self._listen(self._connected[link], int(match[1]))
            return f"{HOST}:{asyncio.run_coroutine_threadsafe(listening, self._loop).result(30)}"

        return re.sub(rf"{HOST}:(\d+)", replace, url)

    @contextmanager
    def partitioned(self, link):
        self._loop.call_soon_threadsafe(self._connected[link].clear)
        yield
        self._loop.call_soon_threadsafe(self._connected[link].set)

    async def _listen(self, connected, port):
        connected.set()
        self._servers.append(await asyncio.start_server(partial(_proxy, connected, port), HOST, 0))
        return self._servers[-1].sockets[0].getsockname()[1]


async def _proxy(connected, port, reader, writer):
    async def forward(source, sink):
        try:
            with suppress(OSError):
                while True:
                    data = await source.read(65536)
                    await connected.wait()
                    if not data or sink.is_closing():
                        return
                    sink.write(data)
                    await sink.drain()
        finally:
            sink.close()

    with suppress(OSError, asyncio.CancelledError):
        await connected.wait()
        server_reader, server_writer = await asyncio.open_connection(HOST, port)
        await asyncio.gather(forward(reader, server_writer), forward(server_reader, writer))
    writer.close()
