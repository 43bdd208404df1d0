import json
import time
from datetime import UTC, datetime, timedelta, timezone

import msgspec
import pydantic
import pytest
from cloudevents.core.formats.json import JSONFormat
from cloudevents.core.v1.event import CloudEvent
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw
from msgspec.structs import replace

from tidegate.errors import UnknownPayload
from tidegate.events.codec import decode, encode
from tidegate.events.model.declaration import Declaration, declaration_of, event
from tidegate.events.model.envelope import Envelope, check_envelope

NOW = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)
TRACEPARENT = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
PLAIN = Envelope("e1", "user.created", NOW, NOW, payload=None)
FULL = replace(
    PLAIN,
    source="shop",
    occurred_at=NOW - timedelta(days=1),
    correlation_id="r1",
    key="u1",
    headers={"tenant.id": "ä\n", "traceparent": TRACEPARENT, "tracestate": "a=b"},
)


def read(frame, **options):
    """Return the envelope without its payload, and the payload as JSON."""
    envelope = decode(frame, **options)
    assert isinstance(envelope.payload, Raw)
    return replace(envelope, payload=None), json.loads(bytes(envelope.payload))


texts = st.text('aé"\\/{\U0001f600', min_size=1, max_size=5)
times = st.datetimes(timezones=st.just(UTC))
envelopes = st.builds(
    Envelope,
    id=texts,
    type=st.text("aZ0._-", min_size=1, max_size=5),
    source=texts,
    occurred_at=times,
    published_at=times,
    payload=st.none(),
    correlation_id=st.just("") | texts,
    headers=st.dictionaries(
        st.text(min_size=1, max_size=5) | st.just("traceparent"), st.text(), max_size=3
    ),
    key=st.none() | texts,
)
payloads = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=5,
)


@given(envelopes, payloads)
def test_envelope_round_trips(envelope, payload):
    check_envelope(envelope)
    assert read(encode(envelope, json.dumps(payload).encode())) == (envelope, payload)


def test_body_is_embedded_unchanged():
    assert b'"data":{"b" :1, "a":1}' in encode(PLAIN, b'{"b" :1, "a":1}')


def test_one_mebibyte_payload_round_trips():
    body = json.dumps("x" * (1024 * 1024 - 2)).encode()
    assert bytes(decode(encode(FULL, body)).payload) == body


# -- with a class ------------------------------------------------------------------------


@event("user.seen")
class UserSeen(msgspec.Struct):
    user_id: str


@event("user.seen")
class UserSeenModel(pydantic.BaseModel):
    user_id: str


@pytest.mark.parametrize("envelope", [PLAIN, FULL])
@pytest.mark.parametrize("cls", [UserSeen, UserSeenModel])
def test_a_payload_becomes_an_instance_of_its_class(cls, envelope):
    declaration = declaration_of(cls)
    frame = encode(envelope, b'{"user_id": "u1"}')
    for _ in range(2):
        assert decode(frame, declaration) == replace(envelope, payload=cls(user_id="u1"))
    with pytest.raises(UnknownPayload, match=f"user.seen .* it is not a valid {cls.__name__}"):
        decode(encode(envelope, b"{}"), declaration)


class Tangled(msgspec.Struct):
    user: UserSeen | Envelope  # nothing tells them apart


class Moody(msgspec.Struct):
    def __post_init__(self):
        raise KeyError


@pytest.mark.parametrize("envelope", [PLAIN, FULL])
@pytest.mark.parametrize("cls", [Tangled, Moody])
def test_undecodable_class_raises_unknown_payload(cls, envelope):
    with pytest.raises(UnknownPayload, match=f"it is not a valid {cls.__name__}"):
        decode(encode(envelope, b"{}"), Declaration("user.seen", cls, None, ()))


@pytest.mark.parametrize("envelope", [PLAIN, FULL])
@pytest.mark.parametrize("field", ["occurred_at", "published_at"])
def test_times_are_normalized_to_utc(envelope, field):
    local = datetime(2026, 1, 2, 5, tzinfo=timezone(timedelta(hours=2)))
    sent = replace(envelope, **{field: local})
    back = decode(encode(sent, b"1"))
    assert (back.occurred_at, back.published_at) == (sent.occurred_at, sent.published_at)
    assert (back.occurred_at.tzinfo, back.published_at.tzinfo) == (UTC, UTC)


# -- with the official SDK ---------------------------------------------------------------


def test_the_official_sdk_reads_our_frames():
    event = JSONFormat().read(None, encode(FULL, b'{"user_id": "u1"}'))
    assert event.get_specversion() == "1.0"
    assert (event.get_id(), event.get_type(), event.get_source()) == ("e1", "user.created", "shop")
    assert event.get_time() == FULL.occurred_at
    assert event.get_data() == {"user_id": "u1"}
    assert event.get_extension("partitionkey") == "u1"
    assert event.get_extension("correlationid") == "r1"
    assert event.get_extension("traceparent") == TRACEPARENT
    assert event.get_extension("tracestate") == "a=b"
    assert json.loads(event.get_extension("tidegateheaders")) == {"tenant.id": "ä\n"}


def test_frame_round_trips_through_official_sdk():
    event = JSONFormat().read(None, encode(FULL, b'{"user_id": "u1"}'))
    assert read(JSONFormat().write(event)) == (FULL, {"user_id": "u1"})


def test_we_read_the_frames_of_the_official_sdk():
    attributes = {
        "id": "1",
        "type": "order.paid",
        "source": "https://shop.example/pay",
        "time": datetime(2026, 1, 2, 5, tzinfo=timezone(timedelta(hours=2))),
        "subject": "o7",
        "region": "eu",
        "attempt": 3,
    }
    envelope, data = read(JSONFormat().write(CloudEvent(attributes, {"total": 1})))
    assert data == {"total": 1}
    assert envelope == Envelope(
        id="1",
        type="order.paid",
        source="https://shop.example/pay",
        occurred_at=datetime(2026, 1, 2, 3, tzinfo=UTC),
        published_at=datetime(2026, 1, 2, 3, tzinfo=UTC),
        payload=None,
        headers={"subject": "o7", "region": "eu", "attempt": "3"},
    )


def test_binary_data_of_the_official_sdk_is_read_if_it_is_json():
    attributes = {"id": "1", "type": "a", "source": "b", "datacontenttype": "application/json"}
    frame = JSONFormat().write(CloudEvent(attributes, b'{"total": 1}'))
    assert b"data_base64" in frame
    assert read(frame)[1] == {"total": 1}
    attributes["datacontenttype"] = "image/png"
    frame = JSONFormat().write(CloudEvent(attributes, b"\x89PNG"))
    with pytest.raises(UnknownPayload, match=r"binary data \(image/png\) is not JSON"):
        decode(frame)


@pytest.mark.parametrize("envelope", [PLAIN, FULL, replace(FULL, headers={"region": "here"})])
@pytest.mark.parametrize("declaration", [None, *map(declaration_of, (UserSeen, UserSeenModel))])
def test_extension_attributes_become_headers(envelope, declaration):
    added = {"traceparent": TRACEPARENT[:-1] + "0", "tracestate": "c=d", "region": "eu", "hops": 2}
    sent = json.loads(encode(envelope, b'{"user_id":"u1"}')) | added
    for frame in (json.dumps(sent), json.dumps(sent, sort_keys=True)):
        back = decode(frame.encode(), declaration)
        assert back.headers == {**added, "hops": "2", **_without_trace(envelope.headers)}
        assert replace(back, headers={}, payload=None) == replace(envelope, headers={})


def _without_trace(headers):
    return {name: value for name, value in headers.items() if not name.startswith("trace")}


# -- frames of others --------------------------------------------------------------------

LEAST = {"specversion": "1.0", "id": "1", "type": "a", "source": "b"}


def test_missing_time_defaults_to_now():
    envelope, data = read(json.dumps(LEAST).encode(), now=lambda: NOW)
    assert (envelope.occurred_at, envelope.published_at, data) == (NOW, NOW, None)
    assert abs(decode(json.dumps(LEAST).encode()).occurred_at - datetime.now(UTC)).days == 0


def test_null_attributes_are_ignored():
    frame = json.dumps(LEAST | {"region": None, "partitionkey": "", "correlationid": None})
    envelope, _ = read(frame.encode())
    assert (envelope.headers, envelope.key, envelope.correlation_id) == ({}, None, "")


@pytest.mark.parametrize(
    "sent", [LEAST, json.loads(encode(PLAIN, b"1")), json.loads(encode(FULL, b"1"))]
)
def test_naive_time_is_utc(sent, monkeypatch):
    monkeypatch.setenv("TZ", "Asia/Tokyo")
    time.tzset()
    try:
        envelope = decode(json.dumps(sent | {"time": "2026-01-02T03:04:05"}).encode())
    finally:
        monkeypatch.undo()
        time.tzset()
    assert envelope.occurred_at == datetime(2026, 1, 2, 3, 4, 5, tzinfo=UTC)


@pytest.mark.parametrize("sent", [PLAIN, FULL])
def test_empty_key_becomes_none(sent):
    frame = json.dumps(json.loads(encode(sent, b"1")) | {"partitionkey": ""}).encode()
    for encoded in (frame, encode(replace(sent, key=""), b"1")):
        assert decode(encoded).key is None


@pytest.mark.parametrize(
    "frame",
    [
        b"",
        b"[]",
        b'{"id": "1"}',
        b'{"id": "1", "type": "a", "source": "b"}',
        b"\xff",
        json.dumps(LEAST | {"specversion": "0.3"}).encode(),
        json.dumps(LEAST | {"id": 1}).encode(),
        json.dumps(LEAST | {"time": "yesterday"}).encode(),
        json.dumps(LEAST | {"time": "0001-01-01T00:00:00+10:00"}).encode(),
        json.dumps(LEAST | {"tidegateheaders": "[]"}).encode(),
        json.dumps(LEAST | {"tidegateheaders": '{"a": 1}'}).encode(),
        json.dumps(LEAST)[:-1].encode() + b', "data": ' + b"[" * 100_000,
        json.dumps(LEAST | {"data_base64": "???"}).encode(),
    ],
    ids=lambda frame: repr(frame[:40]),
)
def test_invalid_frame_is_rejected(frame):
    with pytest.raises(UnknownPayload):
        decode(frame)


@given(
    st.binary()
    | st.text().map(str.encode)
    | payloads.map(lambda payload: json.dumps(payload).encode())
)
def test_arbitrary_frames_raise_only_unknown_payload(frame):
    with pytest.raises(UnknownPayload):
        decode(frame)
