import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.gateway.brokers.base import Publication, Snapshot
from tidegate.gateway.wire.cursor import epoch_hash, name_hash
from tidegate.gateway.wire.frames import (
    StreamOpening,
    build_frames,
    build_location,
    channel_snapshot,
    replay_complete,
    state_resync_required,
    stream_cursor,
    stream_error,
    stream_open,
)
from tidegate.gateway.wire.position import make_position
from tidegate.sse import Decoder

PREFIX = name_hash("room:1") + epoch_hash("e")
POSITION = make_position(5, b"abcd")


def frame(data=None, **options):
    payload = {"data": data, "_meta": {"serverTimestamp": 1}}
    publication = Publication(
        position=POSITION,
        prev="",
        epoch="e",
        type="message",
        payload=msgspec.json.encode(payload),
        **options,
    )
    return build_frames("room:1", PREFIX, [publication])[0]


def decoded(sse):
    (event,) = Decoder().feed(sse)
    return event.type, msgspec.json.decode(event.data)


text = st.text(st.characters(codec="utf-8"), max_size=20)
json = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | text,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(text, inner, max_size=3),
    max_leaves=10,
)


@given(json)
def test_an_event_is_one_frame_with_its_envelope(data):
    assert decoded(frame(data).sse) == (
        "message",
        {
            "id": POSITION,
            "v": 1,
            "type": "message",
            "channel": "room:1",
            "epoch": "e",
            "prev": "",
            "data": data,
            "_meta": {"serverTimestamp": 1},
        },
    )


def test_an_event_is_encoded_once():
    made = frame({"a": 1})
    assert made.sse is made.sse


@pytest.mark.parametrize(
    ("asked", "matches"),
    [
        ({"k": "v"}, True),
        ({"k": "v", "l": "w"}, True),
        ({"k": "x"}, False),
        ({"m": "v"}, False),
        ({"k": "v", "m": "v"}, False),
    ],
)
def test_tag_filter_requires_all_tags(asked, matches):
    assert frame(tags={"k": "v", "l": "w"}).matches(asked) is matches
    assert not frame().matches(asked)


def test_control_frames_have_no_id_and_name_their_channel():
    start = build_location(PREFIX, "e", POSITION)
    resync = state_resync_required(
        7, channel="room:1", reason="epoch_reset", last="", earliest=None, start=start
    )
    type_, envelope = decoded(resync.sse)
    assert type_ == "state_resync_required"
    assert set(envelope) == {"v", "type", "data", "_meta"}
    assert envelope["_meta"] == {"serverTimestamp": 7}
    assert envelope["data"] == {
        "channel": "room:1",
        "reason": "epoch_reset",
        "detail": "epoch_mismatch",
        "lastDeliveredId": "",
        "earliestAvailableId": None,
        "epoch": "e",
        "position": POSITION,
    }


def test_control_frames_that_move_the_cursor():
    assert stream_cursor(1).moves_cursor
    assert replay_complete(1, channel="a", replayed=0, last="").moves_cursor
    assert not stream_error(1, kind="draining", error="later").moves_cursor


def test_snapshot_frame_embeds_stored_state():
    snapshot = Snapshot(state=b'{"a":[1,"\\n"]}', position=POSITION, epoch="e")
    _, envelope = decoded(channel_snapshot(1, channel="room:1", snapshot=snapshot).sse)
    assert envelope["data"] == {
        "channel": "room:1",
        "state": {"a": [1, "\n"]},
        "position": POSITION,
        "epoch": "e",
    }


def test_replay_complete_omits_last_id_when_empty():
    none = replay_complete(1, channel="a", replayed=0, last="x").data
    some = replay_complete(1, channel="a", replayed=2, last="x").data
    assert none == {"channel": "a", "replayedCount": 0}
    assert some == {"channel": "a", "replayedCount": 2, "lastReplayedEventId": "x"}


@given(text, text, st.integers(0, 2**53), st.text("0123456789abcdef", min_size=1, max_size=14))
def test_opening_template_equals_stream_open_frame(node, epoch, now_ms, name):
    channels = {"room:1": {"epoch": epoch, "position": "-1", "recovered": False, "linked": True}}
    opening = StreamOpening(node, channels)
    whole = stream_open(now_ms, stream_id=name, node=node, channels=channels, denied={})
    assert opening.sse(now_ms, name) == whole.sse
