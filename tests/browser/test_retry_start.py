"""A plain EventSource waits for an application that has started while Redis is down."""

from contextlib import asynccontextmanager

import pytest
from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse

from tests.support.redis_servers import redis_server
from tests.support.servers import serve_app
from tidegate import EventStream, Gateway
from tidegate.client import Publisher
from tidegate.gateway import Grant

LISTEN = """url => {
  window.seen = [];
  const source = new EventSource(url);
  source.addEventListener("error", () => seen.push(source.readyState === 2 ? "closed" : "retry"));
  source.addEventListener("note", () => seen.push("note"));
}"""


@pytest.mark.parametrize("path", ["/own", "/gateway/v1/stream?channel=news&tail=1"])
async def test_an_event_source_retries_until_redis_is_back(page, path):
    with redis_server() as redis:
        redis.kill()
        grant = Grant(user="ada", subscribe=["news"])
        gateway = Gateway(
            redis.url, retry_start=True, authorize=lambda *_: grant, drain_seconds=0, rng=lambda: 0
        )

        @asynccontextmanager
        async def lifespan(_):
            async with gateway:
                yield

        app = FastAPI(lifespan=lifespan)
        app.mount("/gateway", gateway)
        app.get("/")(lambda: HTMLResponse("<title>News</title>"))

        @app.get("/own")
        async def stream(request: Request):
            return EventStream(gateway.subscribe("news", tail=1), request, rng=lambda: 0)

        with serve_app(app, lifespan="on") as url:
            await page.goto(str(url))
            await page.evaluate(LISTEN, path)
            await page.wait_for_function("seen.length > 0", timeout=60_000)
            redis.start()
            async with Publisher(redis.url) as publisher:
                await publisher.publish("news", "note", 1)
            await page.wait_for_function("seen.at(-1) !== 'retry'", timeout=90_000)
            seen = await page.evaluate("seen")
    assert (seen[0], seen[-1]) == ("retry", "note")
