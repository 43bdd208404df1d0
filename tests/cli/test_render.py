"""Terminal output escapes control characters, and escaped JSON keeps its value."""

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.cli.render import compact, format_timestamp, printable


def test_printable_text_is_unchanged():
    assert printable("plain, é, 中文, 💥") == "plain, é, 中文, 💥"


@pytest.mark.parametrize(
    ("raw", "shown"),
    [
        ("\x1b[2J", "\\u001b[2J"),
        ("\x9b31m", "\\u009b31m"),
        ("a\u202eb", "a\\u202eb"),
        ("a\nb\tc\rd", "a b c d"),
        ("\U000e0001", "\\udb40\\udc01"),
        ("\x00", "\\u0000"),
    ],
)
def test_unprintable_characters_are_escaped(raw, shown):
    assert printable(raw) == shown


json_values = st.recursive(
    st.none() | st.booleans() | st.integers() | st.text(),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(), inner),
    max_leaves=8,
)


@given(json_values)
def test_compact_json_is_one_printable_line_of_the_same_value(value):
    line = compact(value)
    assert line.isprintable()
    assert json.loads(line) == value


@given(json_values)
def test_escaped_json_keeps_its_value(value):
    raw = json.dumps(value, indent=1, ensure_ascii=False)
    assert printable(raw).isprintable()
    assert json.loads(printable(raw)) == value


def test_timestamp_is_utc_with_milliseconds():
    assert format_timestamp({"serverTimestamp": 1_719_000_000_123}) == "20:00:00.123Z"
    assert format_timestamp({"serverTimestamp": 0.0}) == "00:00:00.000Z"


@pytest.mark.parametrize(
    "meta",
    [None, {}, [], {"serverTimestamp": "x"}, {"serverTimestamp": True}, {"serverTimestamp": 1e300}],
)
def test_missing_timestamp_formats_as_empty(meta):
    assert format_timestamp(meta) == ""
