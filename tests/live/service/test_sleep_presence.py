"""An unused process removes a killed process's members from presence, and then sleeps again."""

import asyncio
import sys
from contextlib import ExitStack

import pytest

from tests.support.ports import free_port
from tests.support.servers import eventually, open_stream, read_until, serve_command
from tidegate.gateway.cluster.base import USER_GROUP
from tidegate.live.service import LiveService

pytestmark = [pytest.mark.slow, pytest.mark.server, pytest.mark.timeout(300)]

PRESENCE_TTL = 6
SITE = f"""
import sys
import sqlalchemy as sa
import uvicorn
from fastapi import FastAPI
from tidegate import Live
from tidegate._internal import activity
from tidegate.gateway import Grant

activity.SLEEP_AFTER = 3600  # as in a busy process, whose first stream does not end a sleep
app = FastAPI()
live = Live(sa.create_engine(sys.argv[1]), presence_ttl={PRESENCE_TTL}, on_user_offline=print)

@live.channels(app, "/live")
def channels():
    return Grant(user="ada", subscribe=["news"])

uvicorn.run(app, port=int(sys.argv[2]))
"""


@pytest.mark.parametrize("heartbeats", [0, 5])
async def test_an_idle_process_reports_a_crash(live, engine, database_url, monkeypatch, heartbeats):
    monkeypatch.setattr("tidegate._internal.activity.SLEEP_AFTER", 1.0)
    port = free_port()
    url = engine.url.render_as_string(hide_password=False)
    server = serve_command(sys.executable, "-c", SITE, url, str(port), port=port, alive="/docs")
    offline = []
    survivor = LiveService(database_url, presence_ttl=PRESENCE_TTL, on_user_offline=offline.append)
    activity = survivor.gateway.node.activity
    await survivor.start()
    try:
        with ExitStack() as stack:
            doomed = await asyncio.to_thread(stack.enter_context, server)
            await eventually(lambda: not activity.awake, 60)

            stream = await asyncio.to_thread(open_stream, ("127.0.0.1", port), "/live")
            stack.enter_context(stream)
            await asyncio.to_thread(read_until, stream, b"stream_open")
            await eventually(lambda: activity.awake, 60)
            store = survivor.gateway.cluster.stores.presence
            async with asyncio.timeout(60):
                while await store.sizes([USER_GROUP + "ada"]) != [1]:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            await asyncio.sleep(heartbeats * PRESENCE_TTL / 10)
            doomed.process.kill()

            await eventually(lambda: offline == ["ada"], 60)
            await eventually(lambda: not activity.awake, 60)
    finally:
        await survivor.stop()
