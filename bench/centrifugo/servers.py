"""Tidegate and Centrifugo with the same history. Only a resume with a JWT is authenticated.

The server has one core. The clients, Redis and PostgreSQL share another.
"""

from __future__ import annotations

import json
import os
import re
import sys
import time
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import jwt

from bench.baseline import find_tidegate, select_cores
from bench.streams.competitors import Competitor, Urls
from bench.streams.measure import run_server
from tests.support.redis_servers import redis_server

if TYPE_CHECKING:
    from collections.abc import Iterator

_CENTRIFUGO = Path(__file__).parents[2] / ".tools" / "centrifugo"
_JWT_KEY = "a secret of the benchmark, which protects nothing"
# With Centrifugo's default queue, a burst disconnects the client.
_CLIENT = {"allow_anonymous_connect_without_token": True, "queue_max_size": 64 << 20}


@dataclass(frozen=True)
class Server:
    """A running server. ``redis_pid`` is 0 with the memory broker."""

    program: Competitor
    port: int
    pid: int
    redis_pid: int

    @property
    def is_tidegate(self) -> bool:
        return self.program.name.startswith("tidegate")

    def sign_token(self, channel: str, key: str = _JWT_KEY) -> str:
        """Return an HS256 JWT for a user who may read only `channel`."""
        claims: dict[str, Any] = {"sub": channel.replace(":", "-"), "exp": int(time.time()) + 3600}
        if self.is_tidegate:
            claims["tidegate"] = {"subscribe": [channel]}
        else:
            claims["channels"] = [channel]
        return jwt.encode(claims, jwt.Key.load(key, "HS256"))

    def build_request(self, channel: str, opening: bytes = b"", token: str = "") -> bytes:
        """Return a stream's request. It resumes from the `opening` frames of an earlier stream."""
        text = opening.decode()
        headers = [f"Host: 127.0.0.1:{self.port}", "Accept: text/event-stream"]
        if self.is_tidegate:
            path = f"/v1/stream?channel={channel}"
            if text:
                cursors = re.findall(r"^id: ?(.+)$", text, re.MULTILINE)
                path += f"&lastEventId={cursors[-1]}"
            if token:
                headers.append(f"Authorization: Bearer {token}")
        else:
            cursor = {}
            if text:
                found = json.loads(text.partition("data: ")[2])["connect"]["subs"][channel]
                cursor = {"recover": True, "epoch": found["epoch"], "offset": found["offset"]}
            path = _build_centrifugo_path(channel, cursor, token)
        return "\r\n".join([f"GET {path} HTTP/1.1", *headers, "", ""]).encode()


@contextmanager
def on_client_core() -> Iterator[None]:
    """Pin this process, and the processes that it starts."""
    allowed = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {select_cores()[1]})
    try:
        yield
    finally:
        os.sched_setaffinity(0, allowed)


@contextmanager
def prepare(
    name: str, broker: str, settings: Any = None, history: int = 1000
) -> Iterator[tuple[Competitor, int]]:
    """Start the broker, and yield the program and Redis's process id.

    `settings` is TOML text for ``tidegate`` and a dictionary for ``centrifugo``.
    """
    with on_client_core(), ExitStack() as stack:
        redis = stack.enter_context(redis_server()) if broker == "redis" else None
        configure = _configure_tidegate if name == "tidegate" else _configure_centrifugo
        program = configure(redis.url if redis else "", settings, history)
        yield replace(program, name=f"{name}, {broker}"), redis.process.pid if redis else 0


@contextmanager
def serve(name: str, broker: str, settings: Any = None, history: int = 1000) -> Iterator[Server]:
    """Like `prepare`, and start the server too."""
    with (
        prepare(name, broker, settings, history) as (program, redis_pid),
        run_server(program, select_cores()[0]) as (port, pid),
    ):
        yield Server(program, port, pid, redis_pid)


def build_jwt_settings(name: str) -> Any:
    """Return the `settings` with which a server accepts the tokens of `Server.sign_token`."""
    if name == "tidegate":
        return f'access.jwt_key = "{_JWT_KEY}"'
    return {"client": _CLIENT | {"token": {"hmac_secret_key": _JWT_KEY}}}


def _configure_tidegate(redis_url: str, settings: str | None, history: int) -> Competitor:
    def command(port: int, folder: Path) -> list[str]:
        config = folder / "tidegate.toml"
        config.write_text(f"namespaces.load.history_size = {history}\n{settings or ''}")
        flags = ["--config", str(config), "--broker", redis_url or "memory:", "--port", str(port)]
        return [sys.executable, "-m", "tidegate", "serve", "--dev", *flags]

    return replace(find_tidegate(), command=command, ping="/readyz")


def _configure_centrifugo(redis_url: str, settings: Any, history: int) -> Competitor:
    namespace = {
        "history_size": history,
        "history_ttl": "1h",
        "force_recovery": True,
        "allow_subscribe_for_client": True,
        "allow_subscribe_for_anonymous": True,
    }
    config = {
        "http_server": {"address": "127.0.0.1"},
        "usage_stats": {"disabled": True},
        "engine": {"type": "redis", "redis": {"address": redis_url}} if redis_url else {},
        "health": {"enabled": True},
        "websocket": {"disabled": True},
        "uni_sse": {"enabled": True},
        "http_api": {"insecure": True},
        "client": _CLIENT,
        "channel": {"namespaces": [{"name": name, **namespace} for name in ("load", "bench")]},
    }

    def command(port: int, folder: Path) -> list[str]:
        (folder / "config.json").write_text(json.dumps(config | (settings or {})))
        return [str(_CENTRIFUGO), "-c", str(folder / "config.json"), "-p", str(port)]

    urls = {
        shape: Urls(
            stream=_build_centrifugo_path(channel, {}).replace("%7Bn%7D", "{n}"),
            publish=("/api/publish",),
            body=f'{{"channel":"{channel}","data":"{{payload}}"}}',
            headers=("Content-Type: application/json",),
        )
        for shape, channel in (("shared", "bench:1"), ("private", "bench:of{n}"))
    }
    return Competitor("centrifugo", "Centrifugo's unidirectional SSE", command, urls, "/health")


def _build_centrifugo_path(channel: str, cursor: dict[str, Any], token: str = "") -> str:
    command: dict[str, Any] = {"subs": {channel: cursor}}
    if token:
        command["token"] = token
    return "/connection/uni_sse?cf_connect=" + quote(json.dumps(command))
