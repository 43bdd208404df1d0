"""A public status line with Datastar. See docs/guides/raw-streams.md."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from html import escape
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, Request
from fastapi.responses import FileResponse

from tidegate import EventStream, Gateway, Namespace

gateway = Gateway(
    os.environ.get("BROKER_URL", "memory:"),
    namespaces=[Namespace(name="view", recovery="latest", history_ttl=30 * 86400)],
)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gateway:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def show_page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.post("/status")
async def set_status(text: Annotated[str, Body(embed=True, max_length=1000)]) -> None:
    html = f'<p id="status">{escape(text)}</p>'
    # Prefix every line, or user input could add an option such as "selector body".
    data = "\n".join(f"fragments {line}" for line in html.splitlines())
    await gateway.publish("view:status", "datastar-merge-fragments", data)


@app.get("/events")
async def stream_events(request: Request) -> EventStream:
    return EventStream(
        gateway.subscribe("view:status", tail=1), request, format="raw", retry_ms=1000
    )
