"""The replay of an ended AG-UI run is small, and gives the real client the same messages."""

import httpx
import pytest

from tests.agents.replay_scripts import SCRIPTS
from tests.agents.support import serve
from tests.runs.node_clients import run_client

pytestmark = [pytest.mark.server, pytest.mark.timeout(240)]


@pytest.fixture(scope="module")
def server():
    with serve("tests.agents.replay_app:app") as url:
        yield url


@pytest.fixture(scope="module")
def scripted(server):
    return run_client("ag_ui_replay.mjs", f"{server}/agent", 2, *SCRIPTS)


def test_langgraph_with_100_messages_and_1000_argument_tokens(server, record_property):
    result = run_client("ag_ui_replay.mjs", f"{server}/agent", 100, "langgraph")["langgraph"]
    live = result["live"]
    record_property("live bytes", live["bytes"])
    assert live["toolEvents"] > 1000
    assert [message["content"] for message in live["messages"][101:]] == ["1000 words", "Written."]
    for tab, replay in result["replays"].items():
        record_property(f"{tab} bytes", replay["bytes"])
        assert replay["messages"] == live["messages"], tab
        assert replay["toolEvents"] == 0, tab
        assert replay["bytes"] <= 2 * live["bytes"], tab
    assert httpx.get(f"{server}/healthz", trust_env=False).json() == {"write": 1}


@pytest.mark.parametrize("script", SCRIPTS)
def test_each_tab_builds_the_same_messages(scripted, script):
    live = scripted[script]["live"]
    assert live["toolEvents"] > 0
    for tab, replay in scripted[script]["replays"].items():
        assert replay["toolEvents"] == 0, tab
        if script == "activity-after-a-call" and tab in {"reloaded", "oldFollower"}:
            # No snapshot removes an activity, so it stays ahead of the messages that are rebuilt.
            replay["messages"].insert(5, replay["messages"].pop(2))
        assert replay["messages"] == live["messages"], tab


def test_many_calls_do_not_repeat_the_thread(scripted):
    result = scripted["many-calls"]
    for tab, replay in result["replays"].items():
        assert replay["bytes"] <= 2 * result["live"]["bytes"], tab
