"""A public chat room with htmx. See docs/guides/raw-streams.md."""

import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Form, Request
from fastapi.responses import HTMLResponse
from jinja2 import Environment, FileSystemLoader

from tidegate import EventStream, Gateway

gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
templates = Environment(
    loader=FileSystemLoader(Path(__file__).with_name("templates")), autoescape=True
)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gateway:
        yield


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def show_page() -> HTMLResponse:
    return HTMLResponse(templates.get_template("index.html").render())


@app.post("/messages", status_code=204)
async def post_message(text: Annotated[str, Form(max_length=1000)]) -> None:
    html = templates.get_template("message.html").render(text=text)
    await gateway.publish("chat", "message", html)


@app.get("/events")
async def stream_events(request: Request) -> EventStream:
    return EventStream(gateway.subscribe("chat", tail=50), request, format="raw")
