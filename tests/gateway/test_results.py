"""A web framework's route can return the results of the gateway's methods."""

from dataclasses import fields, is_dataclass
from typing import Any

import flask
import httpx
import msgspec
import pytest
from fastapi import FastAPI
from pydantic import TypeAdapter

from tidegate import Gateway, Namespace
from tidegate.gateway import Fault, StreamState
from tidegate.gateway.cluster import Member, PresencePage


@pytest.fixture
async def results():
    gateway = Gateway(namespaces=[Namespace(name="room", presence=True)], drain_seconds=0)
    async with gateway, gateway.subscribe("room:1") as subscription:
        published = await gateway.publish("room:1", "said", {"n": 1}, tags={"a": "b"})
        while (event := await anext(subscription)).id != published.id:
            pass
        yield [
            published,
            event,
            await gateway.presence("room:1"),
            PresencePage([Member("stream", "ann")], 1, 1),
            await gateway.channel("room:1"),
            await gateway.cluster.channels(),
            await gateway.cluster.streams(),
            *await gateway.cluster.nodes(),
            StreamState("stream", "ann", "127.0.0.1", ["room:1"], 1.0),
            Fault("broker", "it is down", "other"),
            await gateway.history("room:1"),
            await gateway.put_snapshot("room:1", {"n": 1}),
            await gateway.remove_history("room:1"),
        ]


def to_json(value):
    """Return all fields, also those that Tidegate's own routes omit for their default."""
    if is_dataclass(value):
        return {field.name: to_json(getattr(value, field.name)) for field in fields(value)}
    if isinstance(value, list | tuple):
        return [to_json(item) for item in value]
    return value.decode() if isinstance(value, bytes) else value


@pytest.mark.parametrize("annotation", ["none", "class", "dict"])
async def test_fastapi_encodes_each_result(results, annotation):
    for result in results:
        app = FastAPI()
        model = {"none": None, "class": dict[str, type(result)], "dict": dict[str, Any]}[annotation]
        app.get("/", response_model=model)(build_route({"result": result}))
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
            response = await client.get("http://test/")
        assert response.json() == {"result": to_json(result)}
        app.openapi()


def build_route(value):
    async def route():
        return value

    return route


def test_a_pydantic_model_can_hold_presence():
    page = PresencePage([Member("stream", "ann")], 1, 1)
    adapter = TypeAdapter(PresencePage)
    assert adapter.validate_json(adapter.dump_json(page)) == page


def test_flask_encodes_presence():
    page = PresencePage([Member("stream", "ann")], 1, 1)
    assert msgspec.json.decode(flask.json.dumps(page)) == msgspec.to_builtins(page)
