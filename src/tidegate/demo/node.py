"""The process that the supervisor starts: ``python -m tidegate.demo.node NAME [SOCKET_FD]``.

Settings arrive on stdin, because the database URL may contain a password. If stdin closes, as when
the supervisor is killed, the node exits.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
import threading

import msgspec
import uvicorn

from tidegate.demo.app import create_app
from tidegate.demo.supervisor import Settings, bind
from tidegate.stream import DetachProtocol

_POLICY = "default-src 'self'; img-src data:; frame-ancestors 'none'"


class _Server(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        if sys.platform != "win32":
            asyncio.get_running_loop().add_reader(sys.stdin.fileno(), os._exit, 1)
        await super().startup(sockets)
        if self.started:
            if sys.platform == "win32":
                # Its loops cannot watch stdin. A pending read can block the loading of a DLL,
                # so the thread starts after the imports.
                threading.Thread(target=_exit_when_stdin_closes, daemon=True).start()
            print("ready", flush=True)  # noqa: T201 - read by the supervisor


def _exit_when_stdin_closes() -> None:
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def _main(name: str, descriptor: str | None = None) -> None:
    settings = msgspec.json.decode(sys.stdin.buffer.readline(), type=Settings)
    config = uvicorn.Config(
        create_app(settings, name),
        http=DetachProtocol,
        ws="none",
        log_level="warning",
        headers=[("Content-Security-Policy", _POLICY)],
    )
    if descriptor is None:
        listener = bind(settings.host, settings.ports[settings.nodes.index(name)])
    else:
        listener = socket.socket(fileno=int(descriptor))
    _Server(config).run([listener])


if __name__ == "__main__":
    _main(*sys.argv[1:])
