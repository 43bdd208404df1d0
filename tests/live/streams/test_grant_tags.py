"""The tags of a grant restrict the events that a route of `Live` delivers."""

import json

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.support.servers import serve_app
from tidegate import Live
from tidegate.gateway import Grant

pytestmark = on_sqlite


@pytest.fixture
def live(engine):
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, broker="memory:")
    metadata.create_all(engine)
    return live


@pytest.fixture
def url(live):
    """A route whose clients may only see the red team's events."""
    app = FastAPI()

    @live.channels(app, "/live")
    def choose():
        return Grant(subscribe=["news"], tags={"team": "red"})

    with serve_app(app) as server:
        yield f"{server}/live"


def publish_for_each_team(live):
    live.gateway.sync.publish("news", "said", "for blue", tags={"team": "blue"})
    live.gateway.sync.publish("news", "said", "untagged")
    live.gateway.sync.publish("news", "said", "for red", tags={"team": "red"})


def test_a_stream_omits_events_without_the_granted_tags(live, url):
    with read_stream(url) as frames:
        publish_for_each_team(live)
        assert next_event(frames) == ("news", "said", "for red")


def test_a_poll_omits_events_without_the_granted_tags(live, url):
    poll_url = f"{url}?tidegate_poll=1"
    cursor = httpx.get(poll_url, timeout=60).headers["last-event-id"]
    publish_for_each_team(live)
    response = httpx.get(poll_url, headers={"last-event-id": cursor}, timeout=60)
    lines = response.text.splitlines()
    frames = [json.loads(line[6:]) for line in lines if line.startswith("data: ")]
    assert [frame["data"] for frame in frames if frame["type"] == "said"] == ["for red"]
