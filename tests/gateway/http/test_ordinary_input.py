"""Names and data that applications commonly send."""

import json

import httpx
import numpy as np
import pytest

from tidegate import Gateway


async def publish_and_read(channel, data, **options):
    async with (
        Gateway(allow_unauthenticated=True, **options) as gateway,
        httpx.AsyncClient(
            transport=httpx.ASGITransport(gateway), base_url="http://localhost"
        ) as http,
    ):
        response = await http.post(
            "/v1/publish",
            content=json.dumps({"channel": channel, "type": "t", "data": data}),
            headers={"content-type": "application/json"},
        )
        assert response.status_code == 200, response.text
        await gateway.publish(channel, "t", data)
        async with gateway.subscribe(channel, tail=2) as events:
            return [(await anext(events)).data for _ in range(3)][1:]


@pytest.mark.parametrize("subject", ["auth0|64ab", "ada+shop@example.com", "YWRh=="])
async def test_common_jwt_subjects_are_valid_in_channel_names(subject):
    assert await publish_and_read(f"user:{subject}", 1) == [1, 1]


async def test_a_lone_surrogate_is_replaced():
    assert await publish_and_read("a", "done \ud83c") == ["done \ufffd"] * 2


@pytest.mark.slow
async def test_an_event_limit_above_16_mib_is_honoured():
    received = await publish_and_read(
        "a", "x" * 17_000_000, max_body_bytes=2**25, max_event_bytes=2**25
    )
    assert [len(data) for data in received] == [17_000_000] * 2


async def test_numpy_scalars_are_published_by_value():
    async with Gateway() as gateway:
        await gateway.publish("a", "t", [np.float32(0.5), np.int64(2)])
        (stored,) = (await gateway.history("a")).publications
    assert json.loads(stored.payload)["data"] == [0.5, 2]
