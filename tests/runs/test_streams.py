"""How run streams end, on detached sockets and through ASGI."""

import asyncio
import json
from contextlib import asynccontextmanager, suppress

import httpx
import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.routing import Route

from tests.runs.support import node, read, script
from tests.support.servers import (
    open_stream,
    read_to_end,
    read_until,
    serve_app,
    unchunked,
    wait_until,
)
from tidegate import Gateway, Sessions
from tidegate.gateway import Grant
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs
from tidegate.sse import Decoder
from tidegate.stream import DetachProtocol


class Site:
    """`producers` starts runs and `readers` serves them, as if on two nodes."""

    def __init__(self):
        self.gateway, self.sessions = Gateway("memory:"), Sessions(allow_unauthenticated=True)
        self.producers, self.readers = Runs(self.gateway, shutdown_timeout=0), Runs(self.gateway)
        self.options = {}

    @asynccontextmanager
    async def lifespan(self, _):
        async with self.gateway, self.producers, self.readers, self.sessions:
            yield

    async def stream(self, request):
        run = await self.readers.get("k", user=1)
        place = self.gateway.place_of(request, Grant(user="1"), ())
        return run.stream(request, place=place, **self.options)

    async def chat(self, request):
        return await ai_sdk.stream(
            self.producers, request, "k", script(*await request.json()), user=1
        )

    async def connect(self, request):
        return await ag_ui.connect(self.readers, request, "t", user=1)

    def start(self, *steps):
        return self.url.call(lambda: self.producers.start("k", script(*steps), user=1))

    def open(self):
        return open_stream(self.url.address, "/", "Connection: close")

    def get(self, path):
        response = self.http.get(path)
        return Decoder().feed(response.content) if response.content else response.status_code


@pytest.fixture(params=[DetachProtocol, "httptools"])
def site(request):
    site = Site()
    routes = [
        Route("/", site.stream),
        Route("/chat", site.chat, methods=["POST"]),
        Route("/connect", site.connect),
        *site.sessions.routes,
    ]
    with (
        serve_app(Starlette(routes=routes, lifespan=site.lifespan), http=request.param) as site.url,
        httpx.Client(base_url=site.url, timeout=30, trust_env=False, verify=False) as site.http,
    ):
        yield site


def test_a_raw_stream_resumes_and_ends(site):
    site.start("a", ("step", {"n": 1}))
    events = site.get("/")
    assert [event[:2] for event in events] == [
        ("message", "a"),
        ("step", '{"n":1}'),
        ("run_finished", "{}"),
    ]
    assert site.get(f"/?lastEventId={events[0].id}") == events[1:]
    assert site.get(f"/?lastEventId={events[-1].id}") == 204
    site.start("another", "run")
    assert [event.type for event in site.get(f"/?lastEventId={events[0].id}")] == ["run_failed"]


@pytest.mark.slow
def test_pooled_clients_can_send_requests_back_to_back(site):
    for _ in range(30):
        assert site.http.post("/chat", json=["a"]).text.endswith("[DONE]\n\n")


@pytest.mark.slow
def test_a_slow_client_receives_everything(site):
    items = [f"{number:1000}" for number in range(1500)]
    run = site.start(0.2, *items)
    with site.open() as client:
        site.url.call(lambda: read(run))
        assert [event.data for event in Decoder().feed(unchunked(read_to_end(client)))] == [
            *items,
            "{}",
        ]


@pytest.mark.slow
def test_a_slow_follower_receives_everything(site):
    events = [{"type": "CUSTOM", "name": "n", "value": f"{number:1000}"} for number in range(600)]
    body = {"threadId": "t", "runId": "r", "messages": []}
    with open_stream(site.url.address, "/connect") as client:
        head = read_until(client, b"\r\n\r\n")
        run = site.url.call(lambda: ag_ui.start(site.producers, body, script(*events), user=1))
        site.url.call(lambda: read(run))  # Meanwhile, the follower's socket fills up.
        received = unchunked(head + read_until(client, b"RUN_FINISHED"))
    chunks = [json.loads(event.data) for event in Decoder().feed(received)]
    assert [chunk for chunk in chunks if chunk["type"] == "CUSTOM"] == events


@pytest.mark.parametrize("cause", ["drain", "revoke", "max_age"])
def test_closing_early_sends_the_protocols_error(site, cause):
    site.options = {"protocol": ai_sdk.PROTOCOL, "max_age": 0.1 if cause == "max_age" else None}
    site.start("a", 600.0)
    with site.open() as client:
        start = read_until(client, b": hb")
        if cause != "max_age":
            site.url.call(
                site.readers.drain if cause == "drain" else lambda: site.gateway.revoke(user=1)
            )
        body = unchunked(start + read_to_end(client))
    assert json.loads(Decoder().feed(body)[-1].data)["type"] == "error"
    assert all(line.startswith((b"data:", b":")) for line in body.splitlines() if line)


def test_an_evicted_client_never_sees_a_clean_end(site):
    site.options = {"protocol": ai_sdk.PROTOCOL, "write_timeout": 0.1}
    site.start(*["x" * 10_000] * 300)
    with site.open() as client:
        read_until(client, b": hb")
        wait_until(lambda: not site.gateway.node.statistics().streams)
        with suppress(ConnectionResetError):
            end = read_to_end(client)[-200:]
            assert b'"type":"error"' in end or not end.endswith(b"0\r\n\r\n")


def test_ai_sdk_chunks_pass_through_between_text_parts(site):
    data, finish = {"type": "data-step", "data": 1}, {"type": "finish", "finishReason": "length"}
    response = site.http.post("/chat", json=[{"type": "start"}, "a", data, "b", finish])
    chunks = [json.loads(event.data) for event in Decoder().feed(response.content)[:-1]]
    text = ["text-start", "text-delta", "text-end"]
    assert [chunk["type"] for chunk in chunks] == ["start", *text, "data-step", *text, "finish"]
    assert (chunks[4], chunks[-1]) == (data, finish)


def test_a_session_closes_on_completion_and_stays_readable(site):
    site.http.headers["connection"] = "close"
    path = "/session/s/events?format=raw&from=beginning"
    for step, reason in ("b", "completed"), (asyncio.CancelledError(), "failed"):
        site.url.call(
            lambda step=step: site.sessions.start("s", script("a", 0.1, step), close=True)
        )
        for _live_then_late in range(2):
            first, _, last = [event for event in site.get(path) if event.type != "replay_complete"]
            assert (first.data, last.type, json.loads(last.data)) == (
                "a",
                "session_closed",
                {"sessionId": "s", "reason": reason},
            )
        assert site.get(f"{path}&lastEventId={last.id}") == 204


async def test_adapters_skip_none():
    request = Request({"type": "http", "method": "POST", "headers": [], "query_string": b""})
    body = {"threadId": "t", "runId": "r", "messages": []}
    steps = "a", None, "b", None
    async with node() as runs:
        await ai_sdk.stream(runs, request, "ai", script(*steps), user=1)
        await openai.stream(runs, request, script(*steps), user=1, model="m", key="openai")
        await ag_ui.stream(runs, request, body, script(*steps), user=1)
        for key, count in ("ai", 6), ("openai", 3), ('["ag-ui", "t", "r"]', 7):
            chunks, failure = await read(await runs.get(key, user=1))
            assert (len(chunks), failure) == (count, None)
