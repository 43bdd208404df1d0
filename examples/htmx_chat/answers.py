"""Streams an answer token by token with htmx. See docs/guides/raw-streams.md."""

import asyncio
import html
import os
import re
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import FastAPI, Form, HTTPException, Request, Response
from fastapi.responses import HTMLResponse
from jinja2 import Environment, FileSystemLoader

from tidegate import Gateway
from tidegate.runs import Runs

gateway = Gateway(os.environ.get("BROKER_URL", "memory:"))
runs = Runs(gateway)
templates = Environment(
    loader=FileSystemLoader(Path(__file__).with_name("templates")), autoescape=True
)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gateway, runs:
        yield


app = FastAPI(lifespan=lifespan)


async def generate(question: str) -> AsyncIterator[str]:
    """Stand in for a model by repeating the question."""
    for token in re.findall(r"\s|\S+", question):
        await asyncio.sleep(0.03)
        yield html.escape(token)


@app.get("/")
async def show_page() -> HTMLResponse:
    return HTMLResponse(templates.get_template("ask.html").render())


@app.post("/answers")
async def start_answer(question: Annotated[str, Form(max_length=1000)]) -> HTMLResponse:
    # This example has no login, so only the random key protects an answer.
    key = secrets.token_urlsafe()
    await runs.start(key, generate(question), user=None)
    return HTMLResponse(templates.get_template("answer.html").render(key=key))


@app.get("/answers/{key}")
async def stream_answer(key: str, request: Request) -> Response:
    run = await runs.get(key, user=None)
    if run is None:
        raise HTTPException(404, "The answer has expired.")
    return run.stream(request)
