from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from tidegate.errors import InvalidEventType, PayloadTooLarge
from tidegate.events.model.envelope import (
    DLQ_PREFIX,
    OWN_HEADERS,
    Envelope,
    check_body,
    check_envelope,
    check_group,
    check_headers,
    check_type,
)

NOW = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)
PLAIN = Envelope("e1", "user.created", NOW, NOW, payload=None)


# -- types -------------------------------------------------------------------------------


@pytest.mark.parametrize("event_type", ["a", "user.created", "A-Z_0.9", "x" * 115])
def test_valid_event_types(event_type):
    check_type(event_type)
    check_type(DLQ_PREFIX + event_type)
    assert len(DLQ_PREFIX + event_type) <= 128


@pytest.mark.parametrize(
    "event_type", ["", "x" * 116, "user created", "user.created\n", "é", "a/b", "*", None, 1, b"a"]
)
def test_invalid_event_types(event_type):
    with pytest.raises(InvalidEventType) as caught:
        check_type(event_type)
    assert caught.value.event_type == event_type


# -- limits: what is just allowed, and one more ------------------------------------------


def test_body_limit_is_exactly_one_mebibyte():
    check_body("a", b"x" * 1048576)
    with pytest.raises(PayloadTooLarge, match="1048577 exceeds the limit of 1048576"):
        check_body("a", b"x" * 1048577)


def test_header_limit_is_32_excluding_tidegate_headers():
    headers = {f"h{n}": "" for n in range(32)}
    check_headers(headers | dict.fromkeys(OWN_HEADERS, "1"))
    with pytest.raises(PayloadTooLarge) as caught:
        check_headers(headers | {"one": "more"})
    assert (caught.value.size, caught.value.limit) == (33, 32)


def test_the_names_and_values_of_headers_are_counted_in_bytes():
    check_headers({"é" * 64: "é" * 512, "n" * 128: "v" * 1024})
    with pytest.raises(PayloadTooLarge, match="129 exceeds the limit of 128"):
        check_headers({"é" * 64 + "n": ""})
    with pytest.raises(PayloadTooLarge, match="header 'n' has too many bytes: 1025"):
        check_headers({"n": "é" * 512 + "v"})


@pytest.mark.parametrize("headers", [{"": "v"}, {"n": 1}, {1: "v"}, {"n": None}, {"n": "\ud800"}])
def test_headers_must_be_strings(headers):
    with pytest.raises(ValueError, match="header"):
        check_headers(headers)


@pytest.mark.parametrize(
    ("field", "limit"), [("source", 128), ("correlation_id", 128), ("key", 255), ("id", 128)]
)
def test_field_length_limits(field, limit):
    check_envelope(replace(PLAIN, **{field: "x" * limit}))
    with pytest.raises(ValueError, match=field):
        check_envelope(replace(PLAIN, **{field: "x" * (limit + 1)}))


def test_a_key_is_counted_in_bytes():
    check_envelope(replace(PLAIN, key="é" * 127))
    with pytest.raises(ValueError, match="key"):
        check_envelope(replace(PLAIN, key="é" * 128))


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("id", ""),
        ("id", "a\nb"),
        ("source", ""),
        ("source", "\x1b[2J"),
        ("correlation_id", "\ud800"),
        ("correlation_id", 1),
        ("key", ""),
        ("key", "\ud800"),
        ("occurred_at", datetime(2026, 1, 2)),  # noqa: DTZ001 - that is the point
        ("published_at", datetime(2026, 1, 2)),  # noqa: DTZ001
    ],
)
def test_invalid_envelope_fields(field, value):
    with pytest.raises(ValueError, match="an event's"):
        check_envelope(replace(PLAIN, **{field: value}))


def test_a_whole_envelope_is_checked():
    check_envelope(PLAIN)
    check_envelope(replace(PLAIN, correlation_id="c", key="k", headers={"a": "b"}))
    with pytest.raises(InvalidEventType):
        check_envelope(replace(PLAIN, type="a b"))
    with pytest.raises(PayloadTooLarge):
        check_envelope(replace(PLAIN, headers={"n": "v" * 1025}))


def test_group_name_validation():
    check_group("g" * 128)
    for name in ("", "g" * 129, "a\0"):
        with pytest.raises(ValueError, match="group"):
            check_group(name)


# -- the envelope ------------------------------------------------------------------------


def test_an_envelope_cannot_be_changed():
    with pytest.raises(AttributeError):
        PLAIN.type = "other"


def test_trace_and_span_are_those_of_the_traceparent():
    trace, span = "0af7651916cd43dd8448eb211c80319c", "b7ad6b7169203331"
    traced = replace(PLAIN, headers={"traceparent": f"00-{trace}-{span}-01"})
    assert (traced.trace_id, traced.span_id) == (trace, span)
    assert (PLAIN.trace_id, PLAIN.span_id) == ("", "")


@pytest.mark.parametrize(
    "traceparent",
    [
        "",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331",
        "ff-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01",
        "00-0AF7651916CD43DD8448EB211C80319C-b7ad6b7169203331-01",
        f"00-{'0' * 32}-b7ad6b7169203331-01",
        f"00-0af7651916cd43dd8448eb211c80319c-{'0' * 16}-01",
        "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01\n",
    ],
)
def test_invalid_traceparent_gives_no_trace(traceparent):
    envelope = replace(PLAIN, headers={"traceparent": traceparent})
    assert (envelope.trace_id, envelope.span_id) == ("", "")
