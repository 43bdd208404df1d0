"""Serves one application twice: behind an acceptor, and under plain uvicorn."""

from __future__ import annotations

import asyncio
import re
import socket
from contextlib import asynccontextmanager, suppress

import uvicorn

from tidegate.server import ServerSettings, create_app
from tidegate.server.run import uvicorn_config
from tidegate.stream._uvicorn.acceptor import Acceptor


class Counted:
    """A `FastPath` that counts the streams and calls that it has handled."""

    def __init__(self, fast_path):
        self._fast_path = fast_path
        self.begun = 0
        self.called = 0

    def is_call(self, data):
        return self._fast_path.is_call(data)

    def call(self, data, **options):
        call = self._fast_path.call(data, **options)
        self.called += call is not None
        return call

    def is_stream(self, data):
        return self._fast_path.is_stream(data)

    def begin(self, data, **options):
        begun = self._fast_path.begin(data, **options)
        self.begun += begun is not None
        return begun


class Served:
    """The addresses of both servers, and the objects behind them."""

    def __init__(self, app, server, acceptor, fast_path, plain):
        self.app = app
        self.server = server
        self.acceptor = acceptor
        self.fast_path = fast_path
        self.address = acceptor._listener.getsockname()
        self.plain = plain.getsockname()
        self.gateway = app.state.gateway
        self.drain = app.state.drain
        self._writers = []

    async def connect(self, *, plain=False):
        """Open a connection, which is closed at teardown at the latest."""
        address = self.plain if plain else self.address
        reader, writer = await asyncio.open_connection(*address, limit=2**24)
        self._writers.append(writer)
        return reader, writer

    async def ask(self, data, *, plain=False, frames=2, seconds=10.0):
        """Send bytes on a new connection, and return the response or a stream's first frames."""
        reader, writer = await self.connect(plain=plain)
        try:
            writer.write(data)
            async with asyncio.timeout(seconds):
                if data.startswith(b"HEAD "):
                    head = await reader.readuntil(b"\r\n\r\n")
                    writer.write_eof()  # or the server would keep the connection alive
                    return head + await reader.read()
                return await _read(reader, frames)
        finally:
            writer.close()

    async def hang_up(self):
        """Close all client connections."""
        for writer in self._writers:
            writer.close()
        for writer in self._writers:
            with suppress(OSError):
                await writer.wait_closed()


async def _read(reader, frames):
    got = b""
    while got.count(b"\n\n") < frames:
        data = await reader.read(65536)
        if not data:
            break
        got += data
        if b"content-length" in got and b"\r\n\r\n" in got:
            head, _, body = got.partition(b"\r\n\r\n")
            length = int(re.search(rb"content-length: (\d+)", head)[1])
            if len(body) >= length:
                break
    return got


def listener():
    sock = socket.socket()
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("127.0.0.1", 0))
    sock.listen(128)
    sock.setblocking(False)
    return sock


@asynccontextmanager
async def serving(*, idle_timeout=30.0, **options):
    """Serve an application until the block ends."""
    ours, plain = listener(), listener()
    options = {"port": ours.getsockname()[1], "dev": True, **options}
    settings = ServerSettings(**options)
    app = create_app(settings)
    trusted = settings.gateway.trusted_proxies
    config = uvicorn_config(app, loop="none", trusted_proxies=trusted)
    config.load()
    server = uvicorn.Server(config)
    server.lifespan = config.lifespan_class(config)
    await server.startup([plain])
    await server.on_tick(0)
    fast_path = Counted(app.state.fast_path)
    try:
        async with Acceptor(ours, server, fast_path, idle_timeout=idle_timeout) as acceptor:
            served = Served(app, server, acceptor, fast_path, plain)
            try:
                yield served
            finally:
                await served.hang_up()
    finally:
        ours.close()
        await app.state.drain()
        await server.shutdown([plain])


def request(target, *headers, method="GET", version="1.1"):
    lines = [f"{method} {target} HTTP/{version}", "Host: localhost", *headers]
    return "".join(f"{line}\r\n" for line in [*lines, ""]).encode()


def answer_of(raw):
    """Replace the parts of a response that differ between requests with placeholders."""
    text = raw.decode("latin-1")
    text = re.sub(r"date: [^\r]*", "date: D", text)
    text = re.sub(r"tidegate-stream-id: \w+", "tidegate-stream-id: S", text)
    text = re.sub(r'"streamId":"\w+"', '"streamId":"S"', text)
    text = re.sub(r'"serverTimestamp":\d+', '"serverTimestamp":0', text)
    text = re.sub(r"127\.0\.0\.1:\d+", "127.0.0.1:P", text)
    text = re.sub(r"retry-after: \d+", "retry-after: R", text)
    return re.sub(r"retry: \d+", "retry: R", text)
