"""Chromium's own EventSource reconnects with the same ticket until that is revoked."""

from __future__ import annotations

import asyncio

import httpx
import pytest

from tests.browser.watched import Watched
from tests.gateway.access.support import SECRET, bearer, rights, token
from tests.integration.proxy import proxy_to
from tests.support.servers import serve_app
from tidegate.config import AccessConfig, GatewayConfig
from tidegate.server import ServerSettings, create_app

pytestmark = [pytest.mark.browser, pytest.mark.server]


async def test_ticket_reconnects_until_revoked(page):
    settings = ServerSettings(
        access=AccessConfig(jwt_key=SECRET), gateway=GatewayConfig(retry_ms=50)
    )
    app = create_app(settings)
    own = bearer(token(jti="7", tidegate=rights("room:*", publish=["room:*"])))
    with serve_app(app) as url, proxy_to(url.address) as proxy:
        async with httpx.AsyncClient(base_url=str(url), trust_env=False, headers=own) as client:
            made = await client.post("/v1/tickets", json={"channels": ["room:1"]})
            watched = Watched(page, ["tick", "stream_open"])
            # The root page needs credentials; this one has the same origin.
            await page.goto(f"{proxy.url}/healthz")
            await watched.follow(f"/v1/stream?channel=room:1&ticket={made.json()['ticket']}")
            for number in range(11):
                await watched.until_type("stream_open", number + 1)
                event = {"channel": "room:1", "type": "tick", "data": {"n": number}}
                (await client.post("/v1/publish", json=event)).raise_for_status()
                await watched.until_tick(number)
                if number == 10:
                    url.call(
                        lambda: app.state.gateway.access.revocations.revoke(
                            token_id="7", until=float("inf")
                        )
                    )
                await asyncio.to_thread(proxy.cut)
            await watched.until_state("closed")
    assert [event["data"]["n"] for event in watched.of_type("tick")] == list(range(11))
    assert watched.states.count("open") == 11
    assert watched.states[-1] == "closed"
