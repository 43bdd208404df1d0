"""A client sees the name that the application gave, also if the channel is stored as a hash."""

import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.routes import publish, serve
from tidegate import Live, bind
from tidegate.client import connect_sync
from tidegate.live.channels import encode_channel

pytestmark = [pytest.mark.server, pytest.mark.slow, pytest.mark.timeout(120)]

CAFE = "room:café"
# The second looks like the stored name of the first.
NAMES = [CAFE, encode_channel(CAFE), 'room:"a"\n\ndata: b', "room:" + "x" * 300, "room:lobby"]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    engine = sa.create_engine(f"sqlite:///{tmp_path_factory.mktemp('names')}/site.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, poll_interval=0.1)
    metadata.create_all(engine)
    app = FastAPI()

    @live.query("secret:{room}")
    def count(room):
        return 1

    live.channels(app, "/live")(lambda: NAMES)
    live.channels(app, "/query")(lambda: [bind(count, "café"), CAFE])
    with serve(app) as url:
        yield url, lambda channel: publish(live, engine, channel)
    live.close()
    engine.dispose()


def take(stream, kind):
    return next(event for event in stream if event.type == kind)


@pytest.mark.parametrize("query", ["", "?tidegate_poll=1"], ids=["stream", "poll"])
def test_events_and_control_frames_have_the_given_name(site, query):
    url, say = site
    with connect_sync(f"{url}/live{query}") as stream:
        opening = take(stream, "stream_open")
        assert list(opening.data["channels"]) == NAMES
        for name in NAMES:
            say(name)
        events = [take(stream, "said") for _ in NAMES]
    assert {event.channel for event in events} == {*NAMES}
    assert {event.envelope["channel"] for event in events} == {*NAMES}

    # A cursor at the heads has missed nothing, and a poll has a shortcut for that.
    for cursor in (opening.cursor, events[-1].cursor):
        with connect_sync(f"{url}/live{query}", last_event_id=cursor) as stream:
            ends = [take(stream, "replay_complete") for _ in NAMES]
        assert {end.channel for end in ends} == {end.data["channel"] for end in ends} == {*NAMES}


def test_a_resync_has_the_given_name(site):
    url, _ = site
    with connect_sync(f"{url}/live", last_event_id="invalid") as stream:
        assert {take(stream, "state_resync_required").channel for _ in NAMES} == {*NAMES}


def test_the_channels_of_a_query_stay_unknown(site):
    url, _ = site
    body = httpx.get(f"{url}/query?tidegate_poll=1", timeout=60).text
    assert CAFE in body
    assert "secret" not in body
