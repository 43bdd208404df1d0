"""The process that the supervisor starts: ``python -m tidegate.demo.node NAME SOCKET_FD``.

Settings arrive on stdin, because the database URL may contain a password.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys

import msgspec
import uvicorn

from tidegate.demo.app import create_app
from tidegate.demo.supervisor import Settings
from tidegate.stream import DetachProtocol

_POLICY = "default-src 'self'; img-src data:; frame-ancestors 'none'"


class _Server(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        # stdin closes if the supervisor is killed.
        asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 1)
        await super().startup(sockets)
        if self.started:
            print("ready", flush=True)  # noqa: T201 - read by the supervisor


def _main(name: str, descriptor: str) -> None:
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=Settings)
    config = uvicorn.Config(
        create_app(settings, name),
        http=DetachProtocol,
        ws="none",
        log_level="warning",
        headers=[("Content-Security-Policy", _POLICY)],
    )
    _Server(config).run([socket.socket(fileno=int(descriptor))])


if __name__ == "__main__":
    _main(*sys.argv[1:])
