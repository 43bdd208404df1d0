"""A real broker's address does not reach a reader when the broker fails."""

import asyncio
from contextlib import ExitStack

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import sync_url
from tests.recovery.faults import Nats, Redis, Server
from tests.support.servers import serve_app, serve_process, wait_until
from tidegate import Live
from tidegate.events.sql import upgrade

PATHS = "stream?channel=news:1", "channels/news:1", "channels/news:1/history"


@pytest.fixture
def broker(request, postgres_url):
    with ExitStack() as stack:
        if request.param is Server:
            asyncio.run(upgrade(postgres_url))
            yield Server(stack, postgres_url)
        else:
            yield request.param(stack, None)


@pytest.mark.parametrize(
    "broker",
    [pytest.param(Server, id="postgres"), Redis, pytest.param(Nats, marks=pytest.mark.backends)],
    indirect=True,
)
def test_the_server_logs_the_address_and_does_not_send_it(broker):
    port = f":{broker.proxy.address[1]}"
    with serve_process("--dev", "--broker", broker.url) as server, broker.refused():
        wait_until(lambda: httpx.get(f"{server}/readyz", timeout=60).status_code == 503, 60)
        for path in PATHS:
            response = httpx.get(f"{server}/v1/{path}", timeout=60)
            assert (response.status_code, response.json()["code"]) == (503, "broker_unavailable")
            assert port not in response.text
        assert port in server.output


@pytest.mark.parametrize("broker", [Server], ids=["postgres"], indirect=True)
@pytest.mark.parametrize("query", ["", "?tidegate_poll=1"])
def test_live_does_not_send_the_databases_address(broker, query):
    live = Live(sa.create_engine(sync_url(broker.url)))
    live.channels(app := FastAPI())(lambda: ["news"])
    with serve_app(app) as url:
        live.gateway.sync.publish("news", "note")
        with broker.refused():
            response = httpx.get(f"{url}/live{query}", timeout=60)
    assert response.json()["code"] == "broker_unavailable"
    assert f":{broker.proxy.address[1]}" not in response.text
