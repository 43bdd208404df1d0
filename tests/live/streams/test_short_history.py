"""The warning about a reauthorization in a channel that keeps at most one event."""

import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.gateway.support import hub, settled
from tests.live.helpers import on_sqlite
from tests.support.servers import serve_app, wait_until
from tidegate import Gateway, Live, Namespace
from tidegate.gateway import Publishable
from tidegate.gateway.publish.publishing import encode_event

NAMESPACES = [
    Namespace(name="latest", recovery="latest"),
    Namespace(name="none", history_size=0),
    Namespace(name="one", history_size=1),
    Namespace(name="two", history_size=2),
    Namespace(name="user"),
]


def list_warned(caplog):
    return [record.args[0] for record in caplog.records if "at most one event" in record.msg]


@pytest.fixture
def live(engine):
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, namespaces=NAMESPACES)
    metadata.create_all(engine)
    live.channels(app := FastAPI())(lambda: ["user:1"])
    with serve_app(app):
        yield live


@on_sqlite
def test_a_direct_publish_warns_once_per_namespace(live, caplog):
    publish = live.gateway.sync.publish
    publish("latest:1", "moved")
    publish("none:1", "said", {"_meta": {"tidegate-reauthorize": True}})
    assert list_warned(caplog) == []
    for number in range(2):
        for namespace in NAMESPACES:
            publish(f"{namespace.name}:{number}", "left", reauthorize=True)
    assert list_warned(caplog) == ["latest", "none", "one"]
    assert "default history_size" in caplog.text


@pytest.mark.slow
def test_an_event_from_the_outbox_warns(live, engine, caplog):
    with engine.begin() as connection:
        live.publish(connection, "none:1", "moved")
        for channel in "user:1", "latest:1", "latest:2":
            live.publish(connection, channel, "left", reauthorize=True)
    channels = "none:1", "user:1", "latest:1", "latest:2"
    wait_until(lambda: all(live.gateway.sync.channel(name).position for name in channels), 60)
    wait_until(lambda: list_warned(caplog), 60)
    assert list_warned(caplog) == ["latest"]


@pytest.mark.anyio
@pytest.mark.parametrize("is_hosted", [False, True])
async def test_a_node_warns_about_an_event_that_another_process_has_stored(is_hosted, caplog):
    async with hub(*NAMESPACES) as h:
        h.node.is_hosted = is_hosted
        await h.joined("latest:1", "none:1", "one:1", "two:1")
        for channel in "latest:1", "none:1", "one:1", "two:1":
            meta = None if channel == "one:1" else {"tidegate-reauthorize": True}
            event = Publishable(channel=channel, type="changed", meta=meta)
            options = {"now_ms": 0, "max_event_bytes": 1000}
            await h.broker.publish(encode_event(event, h.node.namespaces, **options))
        await settled()
    assert list_warned(caplog) == (["latest", "none"] if is_hosted else [])


@pytest.mark.anyio
async def test_a_plain_gateway_searches_no_history_and_does_not_warn(caplog):
    async with Gateway(namespaces=NAMESPACES) as gateway:
        await gateway.publish("latest:1", "left", reauthorize=True)
    assert list_warned(caplog) == []
