"""Which drain closes the streams of an application's own routes."""

import asyncio
from contextlib import nullcontext

import pytest
from starlette.responses import Response

from tests.stream.driver import Exchange
from tidegate import Channel, EventStream, Gateway
from tidegate.integrations.django import StreamMiddleware
from tidegate.sessions import Sessions
from tidegate.stream import STATE_KEY, Drain


async def check_drained(source, drain, **scope):
    exchange = Exchange(**scope)
    task = exchange.start(EventStream(source, exchange.request))
    await exchange.until(b"retry:")
    assert drain.open_streams == 1
    await drain.drain()
    await task
    assert b"draining" in exchange.body


async def test_a_session_uses_the_drain_of_its_owner():
    async with Sessions(), Sessions() as second, Sessions() as third:
        await check_drained(third.create(), third.drain)
        await check_drained(second.create().channel, second.drain)


async def test_the_drain_of_the_lifespan_state_comes_first():
    async with Sessions() as sessions, Drain() as drain:
        await check_drained(sessions.create(), drain, state={STATE_KEY: drain})


async def test_a_plain_channel_uses_the_oldest_sessions_that_still_serve():
    async with Gateway(), Sessions() as first, Sessions() as second:
        await check_drained(Channel(), first.drain)
        await check_drained(Channel(), second.drain)


@pytest.mark.parametrize("is_entered", [False, True])
async def test_stream_middleware_runs_its_sessions(is_entered):
    async def work():
        yield "progress", 100

    sessions = Sessions()
    app = StreamMiddleware(Response(), sessions)
    to_app = asyncio.Queue()
    from_app = asyncio.Queue()
    async with sessions if is_entered else nullcontext():
        task = asyncio.create_task(app({"type": "lifespan"}, to_app.get, from_app.put))
        to_app.put_nowait({"type": "lifespan.startup"})
        assert await from_app.get() == {"type": "lifespan.startup.complete"}
        await sessions.run("job", work())
        to_app.put_nowait({"type": "lifespan.shutdown"})
        await task
        assert ("job" in sessions) == is_entered
