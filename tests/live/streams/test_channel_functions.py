"""The function that chooses a stream's channels: its result, and events during its call."""

import httpx
import pytest
from fastapi import FastAPI
from starlette.testclient import TestClient

from tests.live import news_site
from tests.live.helpers import next_event, read_stream
from tests.support.servers import serve_app
from tidegate.gateway import Grant

pytestmark = pytest.mark.slow

app = news_site.app
live = news_site.live


def test_a_tuple_of_channels_is_not_taken_for_a_response(app):
    response = app.test_client().get("/live")
    assert response.status_code == 200
    assert "sport" in response.text


@pytest.mark.parametrize("kind", [dict, frozendict, lambda names: Grant(subscribe=names)])
def test_the_keys_of_a_mapping_are_not_taken_for_channels(live, kind):
    app = FastAPI()
    live.channels(app)(lambda: kind({"shop:1": True, "shop:2": False}))
    with pytest.raises(TypeError, match=r"shop:2"), TestClient(app) as client:
        client.get("/live?tidegate_poll=1")


@pytest.mark.parametrize("later_events", [10, 300])
def test_a_busy_channel_hides_no_event_that_ends_access(live, later_events):
    def choose(leaves: bool = False):
        if leaves:
            live.gateway.sync.publish("team:1", "left", reauthorize=True)
            for _ in range(later_events):
                live.gateway.sync.publish("team:1", "said")
        return ["team:1"]

    app = FastAPI()
    live.channels(app)(choose)
    with serve_app(app) as url:
        with httpx.stream("GET", f"{url}/live?leaves=1", timeout=60) as response:
            for line in response.iter_lines():  # a stream that stays open starts with this frame
                assert "stream_open" not in line
        with read_stream(f"{url}/live") as frames:  # the next attempt succeeds
            live.gateway.sync.publish("team:1", "greeted")
            assert next_event(frames)[1] == "greeted"
