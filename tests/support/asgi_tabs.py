"""A client that calls an ASGI application directly, and leaves at a chosen moment."""

import asyncio


class Tab:
    """One stream request. With ``body=None``, middleware seems to have taken the body.

    Attributes:
        calls: how often the application has called ``receive``.
    """

    def __init__(self, app, path, body=b""):
        self.calls = 0
        self.status = None
        self.body = b""
        self.messages = asyncio.Queue()
        if body is not None:
            self.messages.put_nowait({"type": "http.request", "body": body})
        scope = {
            "type": "http",
            "asgi": {"version": "3.0"},
            "http_version": "1.1",
            "method": "GET",
            "scheme": "http",
            "path": path,
            "raw_path": path.encode(),
            "root_path": "",
            "query_string": b"",
            "headers": [(b"host", b"127.0.0.1"), (b"accept", b"text/event-stream")],
            "server": ("127.0.0.1", 80),
        }
        self.task = asyncio.create_task(app(scope, self.receive, self.send))

    async def receive(self):
        self.calls += 1
        return await self.messages.get()

    async def send(self, message):
        self.status = message.get("status", self.status)
        self.body += message.get("body", b"")

    def leave(self):
        self.messages.put_nowait({"type": "http.disconnect"})
