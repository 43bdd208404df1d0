"""How a stream's events are printed on a terminal."""

import pytest

from tidegate.cli.commands.tail import Printer
from tidegate.client import StreamEvent
from tidegate.client.state import StreamState

URL = "http://127.0.0.1:8765"
NOON = {"serverTimestamp": 43_200_123}


def event(identity, kind, data=None, **more):
    return StreamEvent(identity, None, None, kind, data, NOON, **more)


def control(kind, data=None):
    return StreamEvent(None, None, None, kind, data)


@pytest.fixture
def printed(capsys):
    def act(what, *arguments, as_json=False):
        getattr(Printer(as_json, URL), what)(*arguments)
        return capsys.readouterr()

    return act


def test_session_event_shows_its_id(printed):
    assert printed("event", event(7, "note", {"a": 1})).out == (
        '     7 12:00:00.123Z note {"a":1}\n'
    )


def test_channel_event_shows_position_and_channel(printed):
    shown = printed("event", event("0" * 16, "note", channel="room:1")).out
    assert shown == "0000000000000000 12:00:00.123Z room:1 note null\n"


def test_event_output_escapes_control_characters(printed):
    shown = printed("event", event("\x1b[2J", "\x1b[3J", "\x1b[4J", channel="\x1b[5J")).out
    assert shown.count("\n") == 1
    assert "\x1b" not in shown


def test_control_frames_go_to_stderr(printed):
    shown = printed("control", control("replay_complete", {"replayedCount": 0}))
    assert (shown.out, shown.err) == ("", '     · replay_complete {"replayedCount":0}\n')


def test_stream_open_is_printed_and_cursor_hidden(printed):
    data = {"channels": {"a": {}, "b": {}}, "denied": {"c": "unknown_namespace"}}
    assert printed("control", control("stream_open", data)).err == (
        "     · open: a, b\n     · subscription denied: c, unknown_namespace\n"
    )
    assert printed("control", control("stream_open", "?")).err == '     · stream_open "?"\n'
    assert printed("control", control("stream_cursor", {})).err == ""


def test_retry_is_printed_with_its_cause(printed):
    waiting = StreamState("waiting", 1, 2.5, "ConnectError: refused")
    assert printed("state", waiting).err.startswith(
        f"     · retrying in 2.5 s: no server at {URL}; "
    )
    assert printed("state", StreamState("open")).err == ""
