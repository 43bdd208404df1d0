"""The servers that are measured: how each is started, and what its URLs look like."""

from __future__ import annotations

import os
import sys
import time
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import jwt

from bench.streams.programs import HERE, Programs, nchan_module

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path


SHAPES = ("shared", "five", "private")
"""One channel for all streams; five for all; one for each stream alone."""


@dataclass(frozen=True)
class Urls:
    """Templates for the load client: ``{n}`` is a stream's number, ``{c}`` a channel's.

    Attributes:
        stream: path of the stream.
        publish: paths to POST to, in turn.
        body: of the POST; ``{payload}`` is what the event carries.
        headers: of the POST.
        credentials: headers of both.
    """

    stream: str
    publish: tuple[str, ...] = ("/pub",)
    body: str = "{payload}"
    headers: tuple[str, ...] = ()
    credentials: tuple[str, ...] = ()


@dataclass(frozen=True)
class Competitor:
    """A server.

    Attributes:
        name: in tables, with ``--only`` and in the JSON.
        about: what it is, in a line.
        command: makes the command line for a port and a private folder.
        urls: by shape; a shape that is not there cannot be served.
        ping: path of a small answer.
        expect: text that the head of every stream must contain.
        environment: variables for it.
    """

    name: str
    about: str
    command: Callable[[int, Path], list[str]]
    urls: Mapping[str, Urls]
    ping: str = "/ping"
    expect: str | None = None
    environment: Mapping[str, str] = field(default_factory=dict)


_JWT_KEY = "the key of a benchmark is no secret"
_JSON = ("Content-Type: application/json",)


def _tidegate_urls() -> dict[str, Urls]:
    def urls(query: str, channel: str) -> Urls:
        return Urls(
            stream=f"/v1/stream?{query}",
            publish=("/v1/publish",),
            body=f'{{"channel":"{channel}","type":"tick","data":"{{payload}}"}}',
            headers=_JSON,
        )

    return {
        "shared": urls("channel=bench:1", "bench:{c}"),
        "five": urls("&".join(f"channel=bench:{n}" for n in range(1, 6)), "bench:{c}"),
        "private": urls("channel=bench:of{n}", "bench:of{n}"),
    }


def _signed_urls() -> dict[str, Urls]:
    """Return the same for a client with a token of its own, as the public would have it."""
    rights = {"subscribe": ["bench:*"], "publish": ["bench:*"]}
    claims = {"sub": "bench", "jti": "bench-1", "exp": int(time.time()) + 86_400}
    token = jwt.encode({**claims, "tidegate": rights}, jwt.Key.load(_JWT_KEY, "HS256"))
    credentials = (f"Authorization: Bearer {token}",)
    return {
        shape: replace(urls, credentials=credentials) for shape, urls in _tidegate_urls().items()
    }


def _own_urls() -> dict[str, Urls]:
    def urls(query: str, channel: str) -> Urls:
        return Urls(
            stream=f"/events?{query}",
            body=f'{{"channel":"{channel}","data":"{{payload}}"}}',
            headers=_JSON,
        )

    return {
        "shared": urls("channel=bench:1", "bench:{c}"),
        "five": urls("&".join(f"channel=bench:{n}" for n in range(1, 6)), "bench:{c}"),
        "private": urls("channel=bench:of{n}", "bench:of{n}"),
    }


_PLAIN = {
    "shared": Urls(stream="/events?c=1", publish=("/pub?c={c}",)),
    "private": Urls(stream="/events?c=of{n}", publish=("/pub?c=of{n}",)),
}


def _module(name: str) -> Callable[[int, Path], list[str]]:
    def command(port: int, _: Path) -> list[str]:
        return [sys.executable, "-m", f"bench.streams.servers.{name}", "--port", str(port)]

    return command


def _serve(*flags: str) -> Callable[[int, Path], list[str]]:
    def command(port: int, _: Path) -> list[str]:
        return [sys.executable, "-m", "tidegate", "serve", *flags, "--port", str(port)]

    return command


def _own(port: int, _: Path) -> list[str]:
    app = "bench.streams.servers.fastapi_app:app"
    words = f"-m uvicorn {app} --http tidegate.stream:DetachProtocol --loop uvloop"
    return [
        *(sys.executable, *words.split()),
        *("--no-access-log", "--log-level", "warning", "--port", str(port)),
    ]


def _granian(port: int, _: Path) -> list[str]:
    app = "bench.streams.servers.granian_rsgi:app"
    words = f"--interface rsgi --http 1 --workers 1 --runtime-threads 1 --loop uvloop --port {port}"
    return [
        *(sys.executable, "-m", "granian", *words.split()),
        *("--no-access-log", "--log-level", "error", "--backlog", "4096", app),
    ]


def _nchan(module: Path, open_files: int) -> Callable[[int, Path], list[str]]:
    def command(port: int, folder: Path) -> list[str]:
        text = (HERE / "servers" / "nchan.conf").read_text(encoding="utf-8")
        words = {
            "module": str(module),
            "files": str(open_files),
            # It allocates for all of them at the start.
            "connections": str(open_files - 50),
            "user": "user www-data;" if os.geteuid() == 0 else "",
            "folder": str(folder),
            "port": str(port),
        }
        for word, value in words.items():
            text = text.replace(f"@{word}@", value)
        path = folder / "nginx.conf"
        path.write_text(text, encoding="utf-8")
        return ["nginx", "-p", str(folder), "-c", str(path), "-e", "stderr"]

    return command


def competitors(programs: Programs, open_files: int) -> dict[str, Competitor]:
    """All servers that can run here, by name."""
    found = [
        Competitor(
            name="tidegate",
            about="tidegate serve --dev",
            command=_serve("--dev"),
            urls=_tidegate_urls(),
            ping="/healthz",
        ),
        Competitor(
            name="tidegate-jwt",
            about="tidegate serve, each client with a token (HS256): users, grants and limits",
            command=_serve(),
            urls=_signed_urls(),
            ping="/healthz",
            environment={"TIDEGATE__ACCESS__JWT_KEY": _JWT_KEY},
        ),
        Competitor(
            name="tidegate-asgi",
            about="the same application under uvicorn's own httptools protocol",
            command=_module("tidegate_asgi"),
            urls=_tidegate_urls(),
            ping="/healthz",
        ),
        Competitor(
            name="own-fastapi",
            about="routes of one's own FastAPI application, CORS and BaseHTTPMiddleware, "
            "DetachProtocol",
            command=_own,
            urls=_own_urls(),
            expect="x-app: bench",
        ),
        Competitor(
            name="sse-starlette",
            about="sse-starlette, asyncio.Queue(256) a stream",
            command=_module("sse_starlette_app"),
            urls=_PLAIN,
        ),
        Competitor(
            name="fastapi-sse",
            about="FastAPI's own fastapi.sse, asyncio.Queue(256) a stream",
            command=_module("fastapi_sse"),
            urls=_PLAIN,
        ),
        Competitor(
            name="granian",
            about="granian's RSGI, asyncio.Queue(256) a stream",
            command=_granian,
            urls=_PLAIN,
        ),
        Competitor(
            name="floor",
            about="C, epoll, a send() for each event and stream",
            command=lambda port, _: [str(programs.floor), str(port)],
            urls={"shared": Urls(stream="/events")},
        ),
    ]
    module = nchan_module()
    if module is not None:
        found.append(
            Competitor(
                name="nchan",
                about="nginx with nchan, one worker",
                command=_nchan(module, open_files),
                urls=_PLAIN,
            )
        )
    if programs.go is not None:
        program = str(programs.go)
        found.append(
            Competitor(
                name="go",
                about="Go net/http, a goroutine a stream, GOMAXPROCS=1",
                command=lambda port, _: [program, str(port)],
                urls=_PLAIN,
                environment={"GOMAXPROCS": "1"},
            )
        )
    return {one.name: one for one in found}
