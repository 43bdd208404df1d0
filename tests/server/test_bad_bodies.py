"""Request bodies have one nesting limit, and an error never repeats much of them."""

import json

import httpx
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.server.two_ways import serving
from tests.support.nesting import nest
from tidegate.stream.requests import BadInput, decoded

LONG = "x" * 100_000


@pytest.fixture
async def http():
    async with serving() as served:
        base_url = "http://{}:{}".format(*served.address)
        async with httpx.AsyncClient(base_url=base_url, timeout=30, trust_env=False) as http:
            http.gateway = served.gateway
            await http.post("/session", json={"sessionId": "s"})
            yield http


@pytest.mark.parametrize(
    ("method", "path", "template", "levels"),
    [
        ("POST", "/v1/publish", b'{"channel":"a","type":"m","data":%b}', 1),
        ("POST", "/v1/publish", b'[{"channel":"a","type":"m","meta":{"k":%b}}]', 3),
        ("PUT", "/v1/channels/a/snapshot", b'{"state":%b}', 1),
        ("POST", "/session/s/events", b'{"type":"m","data":%b}', 1),
        ("PUT", "/session/s/snapshot", b'{"lastEventId":0,"state":%b}', 1),
    ],
)
async def test_a_body_may_nest_512_levels(http, method, path, template, levels):
    accepted = await http.request(method, path, content=template % nest(512 - levels))
    assert accepted.is_success, accepted.text
    for depth in 513, 20_000:
        refused = await http.request(method, path, content=template % nest(depth - levels))
        assert (refused.status_code, refused.json()["code"]) == (400, "invalid_json")
        assert "512 levels" in refused.json()["error"]


@given(
    text=st.text('[]{}"\\ 字', max_size=8),
    depth=st.sampled_from([511, 512, 513]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig"]),
)
def test_strings_do_not_count_as_nesting(text, depth, encoding):
    quoted = json.dumps(text, ensure_ascii=False)
    body = f"[{quoted}," * (depth - 1) + f"{{{quoted}:{quoted}}}" + f",{quoted}]" * (depth - 1)
    if depth <= 512:
        assert decoded(msgspec.json.Decoder(), body.encode(encoding))[0] == text
    else:
        with pytest.raises(BadInput):
            decoded(msgspec.json.Decoder(), body.encode(encoding))


async def test_deeper_events_of_the_application_and_its_relay_are_stored(http):
    deep = nest(700)
    await http.gateway.publish("a", "m", msgspec.json.decode(deep))
    item = b'{"channel":"a","key":"k","type":"m","data":%b}' % deep
    body = b'{"source":"s","appends":[{"items":[%b]}]}' % item
    assert (await http.post("/v1/relay/append", content=body)).json() == [[None]]
    assert (await http.get("/v1/channels/a/history")).content.count(deep) == 2


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/v1/publish", [{"channel": "a", "type": "m", LONG: 1}]),
        ("/v1/publish", {"channel": LONG, "type": "m"}),
        ("/v1/publish", {"channel": "a", "type": LONG}),
        ("/v1/publish", {"channel": "a", "type": "m", "tags": {LONG: 1}}),
        ("/v1/stream", {"channel": "a", "from": LONG}),
        ("/v1/stream", {"channel": "a", "format": LONG}),
        ("/v1/stream", {"channel": "a", "tags": LONG}),
        ("/v1/tokens/revoke", {LONG: 1}),
        ("/session", {"sessionId": LONG}),
        ("/session/s/events", {"type": "m", LONG: 1}),
        ("/session/s/events", {"type": LONG}),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
@pytest.mark.slow
async def test_an_error_shortens_the_input_that_it_quotes(http, path, body):
    response = await http.post(path, json=body)
    assert response.status_code == 400
    assert len(response.content) < 500
