"""The routes of before.py, with resume. See docs/guides/raw-streams.md."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, Request

from tidegate import EventStream, Gateway

gateway = Gateway()


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with gateway:
        yield


app = FastAPI(lifespan=lifespan)


@app.post("/prices/{cents}")
async def publish_price(cents: int) -> None:
    await gateway.publish("prices", "price", {"cents": cents})


@app.get("/prices")
async def stream_prices(request: Request) -> EventStream:
    return EventStream(gateway.subscribe("prices"), request, format="raw")
