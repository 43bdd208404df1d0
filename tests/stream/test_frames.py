import json

from hypothesis import given
from hypothesis import strategies as st

from tidegate.channel import Channel
from tidegate.sse import Decoder, encode
from tidegate.stream.frames import event_bytes, retry_bytes


@given(st.text(max_size=50) | st.dictionaries(st.text(max_size=9), st.integers()))
def test_event_frame_matches_the_encoder(data):
    event = Channel("c", epoch="e").publish("m", data)
    body = event.to_json()
    assert event_bytes(event, body, b"e-") == encode(id="e-1", event="m", data=body.decode())
    (parsed,) = Decoder().feed(event_bytes(event, body, b""))
    assert (parsed.id, parsed.type, json.loads(parsed.data)["data"]) == ("1", "m", data)


def test_an_unserializable_event_keeps_its_id():
    event = Channel("c").publish("m", object())
    (parsed,) = Decoder().feed(event_bytes(event, event.to_json(), b""))
    assert (parsed.id, parsed.type) == ("1", "event_unserializable")


def test_retry_is_integer_milliseconds():
    assert retry_bytes(2999.6) == b"retry: 3000\n\n"
