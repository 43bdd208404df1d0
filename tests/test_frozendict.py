"""A `frozendict` is no subclass of `dict`, but works wherever an application may pass a dict."""

import asyncio
from types import MappingProxyType, SimpleNamespace

import pytest

from tests.support.values import freeze
from tidegate import Channel, Gateway, Sessions
from tidegate.django.databases import build_url
from tidegate.events import Envelope, EventBus, RawEvent
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs
from tidegate.testing import SseClient


async def produce(*items):
    for item in items:
        yield item


@pytest.fixture
async def runs():
    async with Gateway("memory:") as gateway, Runs(gateway) as runs:
        yield runs


@pytest.mark.parametrize("mapping", [frozendict, MappingProxyType])
async def test_channel_keeps_meta(mapping):
    assert Channel().publish("price", 5, meta=mapping({"trace": "t"})).meta["trace"] == "t"


@pytest.mark.parametrize("mapping", [frozendict, MappingProxyType])
async def test_gateway_publishes_data_meta_and_tags(mapping):
    async with (
        Gateway("memory:", allow_unauthenticated=True) as gateway,
        SseClient(gateway).stream("/v1/stream?channel=a") as stream,
    ):
        data = freeze({"text": {"half": "\ud83d"}})
        await gateway.publish("a", "t", data, meta=mapping({"trace": "t"}), tags=frozendict(k="v"))
        event = await anext(event async for event in stream if event.type == "t")
    assert event.data["data"] == {"text": {"half": "\ufffd"}}
    assert event.data["_meta"]["trace"] == "t"
    assert event.data["tags"] == {"k": "v"}


async def test_item_of_a_session_keeps_its_type():
    item = freeze({"type": "price", "data": 5, "meta": {"trace": "t"}})
    async with Sessions(allow_unauthenticated=True) as sessions:
        channel = sessions.create("s").channel
        async with channel.subscribe() as events:
            sessions.start("s", produce(item))
            event = await anext(events)
    assert (event.type, event.data, event.meta["trace"]) == ("price", 5, "t")


async def test_item_of_a_run_keeps_its_type(runs):
    item = freeze({"type": "price", "data": 5, "meta": {"trace": "t"}})
    run = await runs.start("k", produce(item), user=1)
    assert ("price", 5) in [(event.type, event.data) async for event in run.events()]


@pytest.mark.parametrize("convert", [freeze, lambda body: dict(freeze(body))], ids=["all", "parts"])
async def test_ai_sdk_continues_a_posted_message(runs, convert):
    saved = asyncio.Queue()
    answer = {"id": "answer", "role": "assistant", "parts": [{"type": "text", "text": "Before."}]}
    chunk = frozendict(type="data-price", data=5)
    await ai_sdk.start(
        runs,
        "k",
        produce(chunk),
        user=1,
        body=convert({"messages": [answer]}),
        on_end=lambda _, message: saved.put(message),
    )
    message = await saved.get()
    assert (message["id"], message["parts"]) == ("answer", [*answer["parts"], chunk])


async def test_ag_ui_reads_a_body(runs):
    saved = asyncio.Queue()
    question = {"id": "q", "role": "user", "content": "Why?"}
    body = freeze({"threadId": "t", "runId": "r", "messages": [question]})
    await ag_ui.start(
        runs, body, produce("So."), user=1, on_end=lambda _, messages: saved.put(messages)
    )
    assert [message["content"] for message in await saved.get()] == ["Why?", "So."]


async def test_openai_accumulates_chunks(runs):
    saved = asyncio.Queue()
    chunk = freeze({"choices": [{"index": 0, "delta": {"content": "a"}}]})
    await openai.start(
        runs, produce(chunk, chunk), user=1, model="m", on_end=lambda _, answer: saved.put(answer)
    )
    assert (await saved.get())["choices"][0]["message"]["content"] == "aa"


def test_tls_options_of_a_django_database_are_kept():
    settings = dict.fromkeys(["NAME", "USER", "PASSWORD", "HOST", "PORT"], "")
    settings["OPTIONS"] = freeze({"ssl": {"ca": "ca.pem"}})
    connection = SimpleNamespace(
        vendor="mysql", settings_dict=settings, get_connection_params=lambda: settings["OPTIONS"]
    )
    assert "ssl_ca=ca.pem" in build_url(connection)


async def test_bus_delivers_data_and_headers():
    received = asyncio.Queue()
    bus = EventBus()

    @bus.on("frozen.made")
    async def receive(envelope: Envelope):
        received.put_nowait(envelope)

    async with bus:
        await bus.publish(RawEvent("frozen.made", frozendict(a=1)), headers=frozendict(k="v"))
        envelope = await received.get()
    assert (envelope.payload, envelope.headers["k"]) == ({"a": 1}, "v")
