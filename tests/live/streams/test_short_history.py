"""A removal is not missed because its channel's history is short, or it is refused."""

import time

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.support.servers import serve_app
from tidegate import Gateway, Live, Namespace
from tidegate.errors import ConfigError

NAMESPACES = [
    Namespace(name="latest", recovery="latest"),
    Namespace(name="none", history_size=0),
    Namespace(name="three", history_size=3),
    Namespace(name="brief", history_ttl=0.2, idempotency_ttl=86_400),
]
REFUSAL = "reauthorize=True cannot be used on 'none:.*history_size=0"


@pytest.fixture
def live(engine):
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, namespaces=iter(NAMESPACES))
    metadata.create_all(engine)
    return live


def is_ended_as_it_opens(live, channel, during_login):
    """Also require that the next attempt gets in."""

    def choose(is_first: bool = False):
        if is_first:
            during_login(live.gateway.sync.publish)
        return [channel]

    live.channels(app := FastAPI())(choose)
    with serve_app(app) as url:
        with httpx.stream("GET", f"{url}/live?is_first=1", timeout=60) as response:
            is_open = any("stream_open" in line for line in response.iter_lines())
        with read_stream(f"{url}/live") as frames:
            live.gateway.sync.publish(channel, "greeted")
            while next_event(frames)[1] != "greeted":
                pass
    return not is_open


@on_sqlite
@pytest.mark.parametrize(("channel", "later_events"), [("latest:1", 1), ("three:1", 3)])
def test_later_events_hide_no_removal(live, channel, later_events):
    def remove(publish):
        publish(channel, "left", reauthorize=True)
        for _ in range(later_events):
            publish(channel, "said")

    assert is_ended_as_it_opens(live, channel, remove)


@on_sqlite
def test_expiry_hides_no_removal(live):
    def remove(publish):
        publish("brief:1", "left", reauthorize=True)
        time.sleep(1.5)

    assert is_ended_as_it_opens(live, "brief:1", remove)


@on_sqlite
@pytest.mark.parametrize(("channel", "events"), [("latest:1", 1), ("three:1", 3), ("none:1", 5)])
def test_a_history_that_can_hide_no_removal_ends_no_stream(live, channel, events):
    def chat(publish):
        for _ in range(events):
            publish(channel, "said")

    assert not is_ended_as_it_opens(live, channel, chat)


@on_sqlite
def test_watch_refuses_a_channel_without_history(live, models):
    with pytest.raises(ConfigError, match=REFUSAL):
        live.watch(models.Item, ["three:{owner_id}", "none:{owner_id}"], reauthorize=True)
    live.watch(models.Item, ["nonempty:{owner_id}", "latest:{owner_id}"], reauthorize=True)
    live.watch(models.Item, "none:{owner_id}", name="other")


@on_sqlite
def test_publish_refuses_a_channel_without_history(live, engine):
    with engine.begin() as connection:
        with pytest.raises(ConfigError, match=REFUSAL):
            live.publish(connection, "none:1", "left", reauthorize=True)
        live.publish(connection, "none:1", "said")
        live.publish(connection, "latest:1", "left", reauthorize=True)


@pytest.mark.anyio
async def test_a_gateway_refuses_a_channel_without_history():
    async with Gateway(namespaces=NAMESPACES) as gateway:
        with pytest.raises(ConfigError, match=REFUSAL):
            await gateway.publish("none:1", "left", reauthorize=True)
        await gateway.publish("none:1", "said")
        await gateway.publish("latest:1", "left", reauthorize=True)


@on_sqlite
def test_the_relay_delivers_what_a_writer_with_other_settings_has_committed(live, engine):
    writer = Live(engine, metadata=sa.MetaData())
    live.channels(app := FastAPI())(lambda: ["none:1"])
    with serve_app(app) as url, read_stream(f"{url}/live") as frames:
        with engine.begin() as connection:
            writer.publish(connection, "none:1", "left", reauthorize=True)
        assert [frame["type"] for frame in frames] == ["left"]
