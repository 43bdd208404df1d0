"""The smallest applications, and the packages that they must not need."""

UNNEEDED = "cryptography httptools httpx jwt prometheus_client redis rich typer uvicorn uvloop"
FASTAPI = """
import asyncio, fastapi, sqlalchemy as sa
from tidegate import Live

engine, app, metadata = sa.create_engine(sys.argv[1]), fastapi.FastAPI(), sa.MetaData()
live = Live(engine, metadata=metadata)
live.channels(app, "/live")(lambda: ["news"])
metadata.create_all(engine)

async def main():
    scope = {"type": "http", "method": "GET", "path": "/live", "query_string": b"", "headers": []}
    sent = asyncio.Queue()

    async def read_until(text):
        while text not in (await sent.get()).get("body", b""):
            pass

    async with app.router.lifespan_context(app):
        request = asyncio.create_task(app(scope, asyncio.Queue().get, sent.put))
        await read_until(b"stream_open")
        with engine.begin() as connection:
            live.publish(connection, "news", "headline")
        await read_until(b"headline")
    await request

asyncio.run(main())
"""
FLASK = """
import flask, sqlalchemy as sa, time
from tidegate import Live

engine, app, metadata = sa.create_engine(sys.argv[1]), flask.Flask("app"), sa.MetaData()
live = Live(engine, metadata=metadata)
live.channels(app, "/live")(lambda: ["news"])
metadata.create_all(engine)
while b"stream_open" not in app.test_client().get("/live").data:
    time.sleep(0.1)
"""
