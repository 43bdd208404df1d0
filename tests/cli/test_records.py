"""Parsing input lines into events. An error gives the number of the invalid line."""

import json

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.cli.publishing.records import (
    CHANNEL_FIELDS,
    BadRecord,
    RecordReader,
    parse_event,
    parse_json,
    unsendable,
)


def read(data, **options):
    reader = RecordReader(**options)
    records, problem = reader.feed(data)
    if problem is None:
        more, problem = reader.close()
        records += more
    return [record.event for record in records], problem


def test_a_plain_line_is_a_message():
    assert read(b"hello\nw\xc3\xb6rld\r\n\n") == (
        [
            {"type": "message", "data": "hello"},
            {"type": "message", "data": "wörld"},
            {"type": "message", "data": ""},
        ],
        None,
    )


def feed_chunks(*chunks):
    """Return the lines that each chunk completes."""
    reader = RecordReader()
    return [[record.event["data"] for record in reader.feed(chunk)[0]] for chunk in chunks]


def test_a_cr_ends_a_line_without_waiting_for_more():
    assert feed_chunks(b"a\rb\r", b"\r", b"c\r") == [["a", "b"], [""], ["c"]]


def test_a_crlf_may_span_two_reads():
    assert feed_chunks(b"a\r", b"\nb\r", b"\n", b"\n") == [["a"], ["b"], [], [""]]


def test_other_separators_stay_in_their_line():
    line = "a\v\f\x1c\x85\u2028b"
    assert feed_chunks(f"{line}\n".encode()) == [[line]]


def test_nul_needs_an_explicit_encoding():
    assert "line 1 contains NUL" in str(read(b"a\0b\n")[1])
    assert read(b"a\0b\n", encoding="utf-8") == ([{"type": "message", "data": "a\0b"}], None)


def test_an_object_with_a_type_is_an_event():
    assert read(b'{"type":"note","data":[1],"meta":{"a":1}}\n  {"type":"x"}') == (
        [{"type": "note", "data": [1], "meta": {"a": 1}}, {"type": "x"}],
        None,
    )


@pytest.mark.parametrize(
    "line",
    [
        '{"type":1}',
        '{"data":1}',
        '{"type":"x","more":1}',
        '{"type":"x"',
        '["type"]',
        "{",
        '{"type":"x","data":NaN}',
        '{"type":"x","data":1e400}',
        '{"type":"x","data":' + "[" * 100_000 + "]" * 100_000 + "}",
    ],
)
def test_other_json_becomes_a_plain_message(line):
    assert parse_event(line) is None
    assert read(line.encode()) == ([{"type": "message", "data": line}], None)


def test_channel_events_allow_extra_fields():
    line = '{"type":"x","tags":{"a":"b"},"version":2,"idempotencyKey":"k"}'
    assert parse_event(line) is None
    assert parse_event(line, CHANNEL_FIELDS) == json.loads(line)
    events, problem = read(b'{"type":"x","more":1}', ndjson=True, fields=CHANNEL_FIELDS)
    assert events == []
    assert str(problem) == (
        "line 1 has an unknown field 'more'; "
        "the allowed fields are type, data, meta, tags, version and idempotencyKey"
    )


def test_ndjson_skips_but_counts_empty_lines():
    events, problem = read(b'\n{"type":"x"}\n \r\nnope\n{"type":"y"}\n', ndjson=True)
    assert events == [{"type": "x"}]
    assert (problem.number, str(problem)) == (
        4,
        "line 4 is not JSON: Expecting value: line 1 column 1 (char 0)",
    )


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        (
            b"\xff",
            (
                "line 1 is not UTF-8; pass the input's encoding, such as --encoding cp1252, "
                "utf-16, or utf-16-le if it has no byte order mark"
            ),
        ),
        (b"[1]", "line 1 is not a JSON object"),
        (b"{}", "line 1 has no 'type', or one that is not a string"),
        (b'{"type":null}', "line 1 has no 'type', or one that is not a string"),
        (
            b'{"type":"x","b\xc3\xb6se":1}',
            "line 1 has an unknown field 'b\\xf6se'; the allowed fields are type, data and meta",
        ),
        (b'{"type":"x","data":Infinity}', "line 1 is not JSON: Infinity is not JSON"),
        (b'{"type":"x","data":-1e400}', "line 1 is not JSON: a number is out of range"),
        (b'{"type":"x","data":' + b"1" * 5000, "line 1 is not JSON: a number has too many digits"),
        (b'{"type":"x","data":' + b"[" * 100_000, "line 1 is not JSON: too deep"),
    ],
)
def test_ndjson_errors_name_the_problem(line, problem):
    events, found = read(line, ndjson=True)
    assert events == []
    assert isinstance(found, BadRecord)
    assert str(found) == problem


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        (b'[\n  {"type": "x"}\n]', "starts a JSON array"),
        (b'[{"type": "x"}]', "starts a JSON array"),
        (b"[" + b'{"type": "x"},' * 50_000, "starts a JSON array"),
        (b'{\n  "type": "x"\n}', "starts an object of several lines"),
        (b"[INFO] started", "is not JSON"),
    ],
    ids=["indented", "compact", "oversized", "object", "log"],
)
def test_ndjson_recognizes_other_forms_of_json(text, cause):
    assert str(read(text, ndjson=True)[1]).startswith(f"line 1 {cause}")


@pytest.mark.parametrize("ndjson", [True, False])
def test_oversized_line_fails_before_its_end(ndjson):
    reader = RecordReader(ndjson=ndjson, limit=20)
    records, problem = reader.feed(b'{"type":"x"}\n' + b"y" * 21)
    assert [record.event for record in records] == [{"type": "x"}]
    assert str(problem) == "line 2 is longer than 20 bytes"


def test_oversized_complete_line_fails():
    _, problem = read(b"y" * 21 + b"\n", limit=20)
    assert str(problem) == "line 1 is longer than 20 bytes"
    assert read(b"y" * 20 + b"\n", limit=20)[1] is None


@given(st.lists(st.binary(max_size=12), max_size=10), st.booleans())
def test_result_is_independent_of_chunking(chunks, ndjson):
    whole = read(b"".join(chunks), ndjson=ndjson)
    reader = RecordReader(ndjson=ndjson)
    events = []
    for chunk in [*chunks, None]:
        records, problem = reader.close() if chunk is None else reader.feed(chunk)
        events += [record.event for record in records]
        if problem is not None:
            break
    assert (events, str(problem)) == (whole[0], str(whole[1]))


# NUL is rejected and a byte order mark is stripped, both on purpose.
@given(st.text(st.characters(exclude_characters="\r\n\0\ufeff")))
def test_text_lines_round_trip_through_json(text):
    try:
        raw = text.encode()
    except UnicodeEncodeError:
        return
    events, _ = read(raw + b"\n")
    if events[0]["type"] == "message" and isinstance(events[0].get("data"), str):
        assert json.loads(json.dumps(events[0]["data"])) == text


@given(
    st.recursive(
        st.none() | st.floats() | st.integers() | st.text(st.characters(exclude_categories=())),
        lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
        max_leaves=6,
    )
)
def test_accepted_json_round_trips(value):
    try:
        read_value = parse_json(json.dumps(value))
    except ValueError:
        return
    if unsendable(read_value) is None:
        assert msgspec.json.decode(msgspec.json.encode(read_value)) == value


def test_utf_16_without_a_byte_order_mark_is_refused_before_the_input_ends():
    records, problem = RecordReader(encoding="utf-16").feed("one\n".encode("utf-16-le"))
    assert not records
    assert "line 1 is not UTF-16" in str(problem)


def test_each_concatenated_file_may_have_a_byte_order_mark():
    assert feed_chunks("a\n".encode("utf-8-sig") + "b\n".encode("utf-8-sig")) == [["a", "b"]]


def test_the_limit_counts_bytes_and_not_characters():
    assert "line 1 is longer than 5 bytes" in str(read("€€\n".encode(), limit=5)[1])
