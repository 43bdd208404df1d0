"""The raw format on gateway, session and application streams."""

import json
from contextlib import ExitStack

import httpx
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from starlette.requests import Request

from tests.support.servers import open_stream, read_until, serve_app, serve_process, unchunked
from tidegate import Channel, EventStream, Gateway
from tidegate.sse import Decoder

FORGERY = "a\n\nevent: forged\nid: 9\r\rretry: 1\r\n\r\ndata: b\n"
PATHS = ["/v1/stream?channel=room&", "/session/room/events?"]


def normalized(text):
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_events(client, start=b""):
    body = unchunked(start + read_until(client, b"event: last"))
    return [event for event in Decoder().feed(body) if event.type in {"message", "row", "forged"}]


@pytest.fixture(scope="module")
def server():
    with serve_process("--dev") as url, httpx.Client(base_url=url, trust_env=False) as http:
        http.post("/session", json={"sessionId": "room"}).raise_for_status()
        yield url.address, http


@pytest.mark.parametrize("path", PATHS)
def test_each_client_gets_its_format_and_resumes(server, path):
    address, http = server
    events = [{"type": "message", "data": FORGERY}, {"type": "row", "data": {"a": [1]}}]
    events.append({"type": "last"})
    with ExitStack() as stack:
        clients = []
        for name in ["envelope", "raw"] * 3:
            client = stack.enter_context(open_stream(address, f"{path}format={name}"))
            clients.append((client, read_until(client, b"retry:")))
        if "session" in path:
            http.post(path, json=events)
        else:
            http.post("/v1/publish", json=[event | {"channel": "room"} for event in events])
        received = [read_events(*client) for client in clients]
    for frames in received[::2]:
        assert [json.loads(frame.data)["data"] for frame in frames] == [FORGERY, {"a": [1]}]
    for frames in received[1::2]:
        assert [frame.data for frame in frames] == [normalized(FORGERY), '{"a":[1]}']
    for cursor, count in (f"lastEventId={received[1][0].id}", 1), ("from=beginning", 2):
        with open_stream(address, f"{path}format=raw&{cursor}") as client:
            assert [event.data for event in read_events(client)] == [
                event.data for event in received[1][-count:]
            ]


def test_unknown_format_lists_the_valid_ones(server):
    _, http = server
    responses = [http.get(f"{path}format=xml") for path in PATHS]
    responses.append(http.post("/v1/stream", json={"channel": "room", "format": "xml"}))
    for response in responses:
        assert response.status_code == 400
        assert response.json()["error"] == "unknown format 'xml'; use envelope or raw"


@pytest.mark.parametrize("kind", ["channel", "gateway"])
def test_clients_that_fall_behind_their_group_stay_raw(kind):
    gateway, channel = Gateway(allow_unauthenticated=True), Channel("room")
    publish = channel.publish if kind == "channel" else lambda *a: gateway.publish("room", *a)

    async def app(scope, receive, send):
        if scope["type"] == "lifespan":
            return await gateway(scope, receive, send)
        source = channel if kind == "channel" else gateway.subscribe("room")
        return await EventStream(source, Request(scope), format="raw")(scope, receive, send)

    with serve_app(app) as url, ExitStack() as stack:
        clients = [stack.enter_context(open_stream(url.address, "/")) for _ in range(3)]
        starts = [read_until(client, b"retry:") for client in clients]
        for _ in range(20):
            url.call(lambda: publish("row", "x" * 50_000))
        url.call(lambda: publish("last"))
        for client, start in zip(clients, starts, strict=True):
            assert [event.data for event in read_events(client, start)] == ["x" * 50_000] * 20


@given(st.lists(st.sampled_from(["\n", "\r", "event: x", "id: 1", " "]) | st.text()).map("".join))
def test_text_is_always_one_frame(text):
    raw = Channel("room").publish("message", text).to_raw()
    assert raw.startswith(b"data: ")
    assert [(event.type, event.data) for event in Decoder().feed(raw)] == [
        ("message", normalized(text))
    ]


def test_invalid_embedded_json_is_reported():
    raw = Channel("room").publish("row", msgspec.Raw(b"{")).to_raw()
    assert raw == b'event: event_unserializable\ndata: {"type":"row"}\n\n'
