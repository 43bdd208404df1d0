"""Streams and polls tell clients how large their audience is, and busy workers slow polls down."""

import asyncio
import heapq
import random
import re
import time
from contextlib import AsyncExitStack, ExitStack

import flask
import pytest
from fastapi import FastAPI

from tests.live.flask_polls import poll
from tests.live.helpers import on_sqlite
from tests.live.routes import add_stream, publish
from tests.support.servers import open_stream, read_until, serve_app, wait_until
from tidegate.gateway.wire.audience import round_audience
from tidegate.live.service import LiveService
from tidegate.live.streams.poll_meter import PollMeter
from tidegate.stream import DetachProtocol


def test_a_fluctuating_count_is_announced_once():
    size, sizes = 0, []
    for clients in 1, 24, 25, 24, 33, 32, 33, 1000, 500, 400, 10:
        size = round_audience(clients, size)
        sizes.append(size)
    assert sizes == [0, 0, 32, 32, 64, 64, 64, 1024, 1024, 512, 0]


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize("http", ["auto", DetachProtocol])
def test_streams_learn_the_size_of_their_own_audience(live, engine, http):
    def connect(stack, user):
        stream = stack.enter_context(open_stream(url.address, "/live", f"User: {user}"))
        return stream, read_until(stream, b"stream_open", 60)

    with serve_app(add_stream(live, FastAPI()), http=http) as url, ExitStack() as staying:
        first, opening = connect(staying, 1)
        assert b"audience" not in opening
        with ExitStack() as crowd:
            for _ in range(40):
                last, opening = connect(crowd, 1)
            assert b"\n: audience 64 user:1\n" in opening
            assert b"audience" not in connect(crowd, 2)[1]
            publish(live, engine, "user:1")
            assert re.findall(rb": audience (\d+)", read_until(first, b"said", 60)) == [
                b"32",
                b"64",
            ]
            assert b"audience" not in read_until(last, b"said", 60)
        read_until(first, b": audience 0 user:1\n", 60)


@on_sqlite
async def test_in_process_subscribers_receive_no_sizes(live, database_url):
    service = LiveService(database_url)
    async with service.lifespan(), AsyncExitStack() as stack, asyncio.timeout(60):
        first = await stack.enter_async_context(service.gateway.subscribe("news"))
        assert (await anext(first)).type == "stream_open"
        for _ in range(40):
            await stack.enter_async_context(service.gateway.subscribe("news"))
            await asyncio.sleep(0)
        await service.gateway.publish("news", "said", 1)
        assert (await anext(first)).type == "said"


def simulate(meter, clients, cost, start):
    """Poll one worker for 4 minutes. Return the last pace, and the polls' share of the last 2."""
    rng, now, busy = random.Random(1), start, 0
    due = sorted((start + rng.uniform(0, 2), n) for n in range(clients))
    while now < start + 240:
        at, client = heapq.heappop(due)
        now = max(now, at) + cost
        pace = meter.record(["news", f"user:{client}"], now - cost, now)
        heapq.heappush(due, (now + pace.interval * rng.uniform(0.8, 1.2), client))
        busy += cost * (now > start + 120)
    return pace, busy / 120


@pytest.mark.parametrize(("clients", "cost", "size"), [(200, 0.01, 256), (90, 0.05, 128)])
def test_polls_settle_at_a_fifth_of_a_worker(clients, cost, size):
    meter = PollMeter(0)
    pace, share = simulate(meter, clients, cost, 0)
    assert share == pytest.approx(0.2, abs=0.02)
    assert pace.audiences == {"news": size}
    assert simulate(meter, 5, cost, 250)[0] == (2, {})


@pytest.mark.parametrize(("clients", "cost"), [(10, 0.6), (10, 1.0), (5, 1.5)])
def test_polls_of_a_slow_broker_leave_the_worker_free(clients, cost):
    meter = PollMeter(0)
    assert simulate(meter, clients, cost, 0)[1] < 0.3
    assert simulate(meter, clients, 0.01, 300)[0] == (2, {})


def test_one_slow_poll_changes_nothing():
    meter = PollMeter(0)
    meter.record(["news"], 0, 2)
    assert meter.record(["news"], 4, 4.01) == (2, {})


@on_sqlite
@pytest.mark.slow
def test_a_slow_login_lengthens_the_retry(live):
    app = flask.Flask(__name__)
    app.before_request(lambda: time.sleep(0.05))
    live.channels(app)(lambda: ["news"])
    client = app.test_client()
    try:
        wait_until(lambda: int(poll(client, "/live").text.split()[1]) > 4000, 60)
        wait_until(lambda: re.search(r"\n: audience \d+ news\n", poll(client, "/live").text), 60)
    finally:
        live.close()
