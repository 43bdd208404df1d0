"""Test applications that detach their socket, and helpers that read their responses."""

from __future__ import annotations

import asyncio
import os
import socket

from starlette.responses import Response

from tests.support.servers import unchunked
from tidegate.stream.detach import detach_of

WRITTEN = b"written to the socket"
BY_ASGI = b"sent through ASGI"


class Taker:
    """An ASGI app that detaches the socket, writes to it and closes it, or falls back to ASGI.

    Attributes:
        prepared, taken: the extension's results for each request; the descriptor of a
            socket in ``taken`` is closed.
        after: the result of ``receive`` after the socket was detached.
    """

    def __init__(
        self,
        *,
        status=200,
        headers=(),
        timeout=5.0,
        before_start=None,
        before_take=None,
        empty_first=True,
        keep=False,
    ):
        self.status = status
        self.headers = [(b"content-type", b"text/event-stream"), *headers]
        self.timeout = timeout
        self.before_start = before_start
        self.before_take = before_take
        self.empty_first = empty_first
        self.keep = keep
        self.offered = []
        self.prepared = []
        self.taken = []
        self.after = []
        self.scope = None
        self.started = 0
        self.returned = 0

    async def __call__(self, scope, receive, send):
        if scope["type"] != "http":
            return
        self.started += 1
        self.scope = scope
        extension = detach_of(scope)
        self.offered.append(extension is not None)
        if self.before_start is not None:
            await self.before_start(scope, receive, send)
        prepared = extension is not None and extension["prepare"]()
        self.prepared.append(prepared)
        await send({"type": "http.response.start", "status": self.status, "headers": self.headers})
        if self.empty_first:
            await send({"type": "http.response.body", "body": b"", "more_body": True})
        if self.before_take is not None:
            await self.before_take(scope, receive, send)
        taken = await extension["take"](self.timeout) if prepared else None
        self.taken.append(taken)
        if taken is None:
            await send({"type": "http.response.body", "body": BY_ASGI, "more_body": True})
            await send({"type": "http.response.body", "body": b"", "more_body": False})
        else:
            await send({"type": "http.response.body", "body": b"ignored", "more_body": True})
            self.after.append(await receive())
            if not self.keep:
                self.finish(taken)
        self.returned += 1
        self.scope = None

    def finish(self, taken):
        """Write to a taken socket, and close it."""
        body = b"%x\r\n%b\r\n0\r\n\r\n" % (len(WRITTEN), WRITTEN) if taken.chunked else WRITTEN
        assert os.write(taken.fd, body) == len(body)
        os.close(taken.fd)


class TakerResponse(Response):
    """Like `Taker`, as a response that a route returns."""

    def __init__(self, taker):
        super().__init__()
        self.taker = taker

    async def __call__(self, scope, receive, send):
        await self.taker(scope, receive, send)


def ask(url, *headers, path="/", version="1.1", method="GET"):
    """Send a request on a new socket, and return the response.

    The response ends with the connection, or with the last chunk.
    """
    with socket.create_connection(url.address, 20) as client:
        lines = [f"{method} {path} HTTP/{version}", "host: x", *headers, "", ""]
        client.sendall("\r\n".join(lines).encode())
        answer = b""
        while not answer.endswith(b"\r\n0\r\n\r\n") and (received := client.recv(65536)):
            answer += received
        return answer


def parted(response):
    """Return a response's head as lines, and its dechunked body."""
    head, _, body = response.partition(b"\r\n\r\n")
    lines = head.lower().split(b"\r\n")
    return lines, unchunked(response) if b"transfer-encoding: chunked" in lines else body


async def turns(number=5):
    """Run a few iterations of the event loop."""
    for _ in range(number):
        await asyncio.sleep(0)
