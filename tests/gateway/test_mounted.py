"""A gateway inside a user's application."""

import json
import time
import uuid
from contextlib import contextmanager

import httpx
import pytest

from tests.gateway.access.support import SECRET, bearer, rights, token
from tests.support.servers import open_stream, read_until, serve_app
from tidegate.gateway import Gateway, Grant

JWT = {"TIDEGATE__ACCESS__JWT_KEY": SECRET, "TIDEGATE__ACCESS__LEEWAY": "1h"}


@contextmanager
def client_for(gateway, **options):
    with (
        serve_app(gateway) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=30, **options) as client,
    ):
        yield client


async def admin(request, channels):
    return Grant.everything()


@pytest.mark.parametrize("broker", ["memory:", "sqlite:///{}/history"])
def test_a_second_lifespan_serves_streams(tmp_path, broker):
    gateway = Gateway(broker.format(tmp_path), authorize=admin)
    for _ in range(2):
        with serve_app(gateway) as url, open_stream(url.address, "/v1/stream?channel=a") as stream:
            read_until(stream, b"event: stream_open")
            httpx.post(f"{url}/v1/publish", json={"channel": "a", "type": "hi"}, trust_env=False)
            read_until(stream, b"event: hi")


@pytest.mark.parametrize("user", [0, 42, uuid.UUID(int=7)])
def test_user_ids_are_converted_to_strings(user):
    async def authorize(request, channels):
        return Grant(user=user, subscribe="user:{sub}", admin=True)

    gateway = Gateway("memory:", authorize=authorize)
    with client_for(gateway) as client:
        assert client.get(f"/v1/channels/user:{user}").status_code == 200
        client.post("/v1/tokens/revoke", json={"user": str(user)})
        assert client.get(f"/v1/channels/user:{user}").json()["code"] == "revoked"


def test_a_token_with_numeric_ids_stays_revoked_during_the_leeway():
    expired = time.time() - 10
    signed = token(sub=42, jti=7, exp=expired, tidegate=rights("user:{sub}", admin=True))
    with client_for(
        Gateway.from_config(environ=JWT, broker="memory:"), headers=bearer(signed)
    ) as client:
        assert client.get("/v1/channels/user:42").status_code == 200
        assert client.post("/v1/tokens/revoke", json={"tokenId": "7", "until": expired}).is_success
        assert client.get("/v1/channels/user:42").json()["code"] == "revoked"


def test_a_body_may_start_with_a_bom():
    with client_for(Gateway(authorize=admin)) as client:
        body = '{"channel": "a", "type": "t", "data": "Zoë"}'.encode("utf-8-sig")
        assert client.post("/v1/publish", content=body).is_success
        assert client.get("/v1/channels/a/history").json()["events"][0]["data"] == "Zoë"


@pytest.mark.slow
def test_an_event_above_16_mib_is_delivered_if_the_limits_allow_it():
    gateway = Gateway(authorize=admin, max_body_bytes=2**25, max_event_bytes=2**25)
    event = {"channel": "a", "type": "t", "data": "x" * 17_000_000}
    with (
        serve_app(gateway) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=60) as client,
        client.stream("GET", "/v1/stream?channel=a") as stream,
    ):
        assert client.post("/v1/publish", json=event).is_success
        line = next(line for line in stream.iter_lines() if len(line) > 10_000)
        assert len(json.loads(line[5:])["data"]) == 17_000_000
