"""Parsing envelopes, and the errors for invalid ones."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.client.cursor import Cursor
from tidegate.client.events import MalformedFrame, StreamEvent, parse_frame, plain_frame
from tidegate.sse import ServerSentEvent


def parse(frame, epoch=None):
    return parse_frame(frame, Cursor.read(frame.id, epoch))


def sse(data, cursor="", kind="message"):
    return ServerSentEvent(kind, data if isinstance(data, str) else json.dumps(data), cursor)


def test_envelope_fields_are_parsed():
    envelope = {
        "id": 7,
        "v": 1,
        "type": "tick",
        "data": {"n": 1},
        "_meta": {"serverTimestamp": 5},
        "originatorClientId": "me",
    }
    assert parse(sse(envelope, "e1-7", "tick")) == StreamEvent(
        id=7,
        cursor="e1-7",
        epoch="e1",
        type="tick",
        data={"n": 1},
        meta={"serverTimestamp": 5},
        originator_client_id="me",
        envelope=envelope,
    )


def test_a_control_frame_has_no_id_and_keeps_the_current_cursor():
    event = parse(sse({"v": 1, "type": "replay_complete"}, "e1-7"))
    assert (event.id, event.cursor, event.epoch, event.data) == (None, "e1-7", "e1", None)
    assert parse(sse({"v": 1, "type": "x"})).cursor is None


def test_malformed_meta_and_originator_are_dropped():
    event = parse(sse({"v": 1, "type": "x", "_meta": [1], "originatorClientId": 5}))
    assert (event.meta, event.originator_client_id) == ({}, None)


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        ("", "not JSON"),
        ("{", "not JSON"),
        ("NaN", "not JSON"),
        ("[" * 100_000, "not JSON"),
        ([1], "not a JSON object"),
        ("null", "not a JSON object"),
        ({}, "v is not 1"),
        ({"v": 2, "type": "x"}, "v is not 1"),
        ({"v": "1", "type": "x"}, "v is not 1"),
        ({"v": True, "type": "x"}, "v is not 1"),
        ({"v": 1}, "type is not a string"),
        ({"v": 1, "type": 5}, "type is not a string"),
        ({"v": 1, "type": "x", "id": 0}, "id is neither"),
        ({"v": 1, "type": "x", "id": True}, "id is neither"),
        ({"v": 1, "type": "x", "id": 1.5}, "id is neither"),
        ({"v": 1, "type": "x", "id": {}}, "id is neither"),
    ],
)
def test_invalid_envelope_names_the_problem(data, problem):
    with pytest.raises(MalformedFrame, match=problem):
        parse(sse(data))


@given(st.text() | st.recursive(st.none() | st.integers() | st.text(), st.lists).map(json.dumps))
def test_arbitrary_data_raises_only_malformed_frame(data):
    try:
        event = parse(sse(data, "1"))
    except MalformedFrame:
        return
    assert isinstance(event.type, str)


def test_plain_frame_passes_unchanged():
    event = plain_frame(sse("hello\nworld", "42", "greeting"), Cursor.read("42"))
    assert (event.id, event.cursor, event.type, event.data) == (
        None,
        "42",
        "greeting",
        "hello\nworld",
    )
    assert event.envelope == {}


def test_channel_event_has_its_position():
    envelope = {
        "id": "p7",
        "v": 1,
        "type": "tick",
        "channel": "room:1",
        "epoch": "e1",
        "prev": "p6",
        "data": {"n": 7},
        "_meta": {"serverTimestamp": 5},
        "tags": {"k": "v"},
        "version": 3,
    }
    frame = sse(envelope, "1ABCDE.x", "tick")
    assert parse_frame(frame, Cursor.opaque(frame.id)) == StreamEvent(
        id="p7",
        cursor="1ABCDE.x",
        epoch="e1",
        type="tick",
        data={"n": 7},
        meta={"serverTimestamp": 5},
        envelope=envelope,
        channel="room:1",
        prev="p6",
        tags={"k": "v"},
        version=3,
    )


def test_only_channel_events_have_a_position():
    assert parse(sse({"v": 1, "type": "x", "id": 3})).position is None
    assert parse(sse({"v": 1, "type": "x"})).position is None
    envelope = {"v": 1, "type": "x", "id": "p", "channel": "a", "epoch": "e", "prev": ""}
    event = parse(sse(envelope))
    assert (event.position, event.prev, dict(event.tags), event.version) == ("p", "", {}, None)


@pytest.mark.parametrize("missing", ["channel", "epoch", "prev"])
def test_incomplete_envelope_has_no_position(missing):
    envelope = {"v": 1, "type": "x", "id": "p", "channel": "a", "epoch": "e", "prev": "o"}
    del envelope[missing]
    event = parse(sse(envelope))
    assert (event.id, event.channel, event.prev) == (None, None, None)
    assert event.envelope["id"] == "p"


def test_control_frame_channel_comes_from_data():
    event = parse(sse({"v": 1, "type": "replay_complete", "data": {"channel": "a"}}))
    assert (event.id, event.channel, event.epoch) == (None, "a", None)
    event = parse(sse({"v": 1, "type": "x", "data": {"channel": "a", "epoch": "e2"}}), "e1")
    assert (event.channel, event.epoch) == ("a", "e2")
    assert parse(sse({"v": 1, "type": "x", "data": {"channel": 5}})).channel is None
