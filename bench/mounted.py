"""Serve streams from an application's own uvicorn, which lacks the fast path of ``tidegate serve``.

The program serves a gateway's routes, or `Live` under FastAPI, until SIGTERM. Both have detached
sockets and the same paths. ``GET /figures`` returns the node's counts.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from contextlib import asynccontextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import msgspec
import sqlalchemy as sa
from fastapi import FastAPI
from starlette.applications import Starlette
from starlette.responses import JSONResponse

from tests.support.servers import ServedProcess, serve_app, serve_command
from tidegate import Gateway, Live

if TYPE_CHECKING:
    from collections.abc import AsyncIterator
    from contextlib import AbstractContextManager

BACKLOG = 8192


def serve_mounted(broker: str, *flags: str) -> AbstractContextManager[ServedProcess]:
    """Run this program as a process."""
    command = [sys.executable, "-m", "bench.mounted", "--broker", broker, *flags]
    return serve_command(*command, alive="/figures")


def create_gateway(broker: str) -> tuple[Starlette, Gateway]:
    gateway = Gateway(broker, allow_unauthenticated=True)

    @asynccontextmanager
    async def lifespan(_: Starlette) -> AsyncIterator[None]:
        async with gateway:
            yield

    return Starlette(routes=list(gateway.routes), lifespan=lifespan), gateway


def create_live(broker: str, folder: Path) -> tuple[Starlette, Gateway]:
    engine = sa.create_engine(f"sqlite:///{folder / 'app.db'}")
    metadata = sa.MetaData()
    live = Live(engine, broker=broker, metadata=metadata)
    metadata.create_all(engine)
    app = FastAPI()

    @live.channels(app, "/v1/stream")
    async def channels(channel: str) -> list[str]:
        return [channel]

    @app.post("/v1/publish")
    async def publish(events: list[dict[str, Any]]) -> dict[str, Any]:
        calls = [live.gateway.publish(one["channel"], one["type"], one["data"]) for one in events]
        return {"results": [{"id": result.id} for result in await asyncio.gather(*calls)]}

    return app, live.gateway


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--broker", required=True)
    parser.add_argument("--live", action="store_true")
    parser.add_argument("--backlog", type=int, default=BACKLOG)
    asked = parser.parse_args()
    # Threads inherit the mask, so only `sigwait` receives the signal.
    signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
    with TemporaryDirectory() as folder:
        if asked.live:
            app, gateway = create_live(asked.broker, Path(folder))
        else:
            app, gateway = create_gateway(asked.broker)

        async def figures(_: Any) -> JSONResponse:
            return JSONResponse({"node": msgspec.to_builtins(gateway.node.statistics())})

        app.add_route("/figures", figures)
        with serve_app(app, backlog=asked.backlog) as url:
            print(url, flush=True)
            signal.sigwait({signal.SIGTERM})


if __name__ == "__main__":
    main()
