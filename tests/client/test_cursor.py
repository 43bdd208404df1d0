"""Cursors round-trip, only move forward, and reject values that are unsafe in a header."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.client.cursor import MAX_NUMBER, Cursor, parse_epoch

epochs = st.text("abcdefXYZ019._~-", min_size=1, max_size=20).filter(lambda e: not e.isdigit())
numbers = st.integers(0, MAX_NUMBER)


def test_plain_number_uses_the_given_epoch():
    assert Cursor.read("5", "e1") == Cursor("5", "e1", 5, plain=True)
    assert Cursor.read("007") == Cursor("007", None, 7, plain=True)


@given(epochs, numbers)
def test_embedded_epoch_overrides_the_given_one(epoch, number):
    cursor = Cursor.read(f"{epoch}-{number}", "other")
    assert cursor == Cursor(f"{epoch}-{number}", epoch, number)


@pytest.mark.parametrize(
    "text",
    [
        "abc",
        "e1-",
        "-",
        "-5",
        "e1-x",
        "9" * 17,
        "e1-" + "9" * 17,
        str(MAX_NUMBER + 1),
        f"e-{MAX_NUMBER + 1}",
    ],
)
def test_other_cursors_are_opaque(text):
    assert Cursor.read(text) == Cursor(text)


@pytest.mark.parametrize("text", ["", " ", "a b", "é", "a\r\nb", "a\0", "x" * 4097, "\u0661"])
def test_header_unsafe_cursor_is_rejected(text):
    assert Cursor.read(text) is None


def test_a_plain_number_and_one_with_the_same_epoch_are_compared():
    plain, long = Cursor.read("5", "e"), Cursor.read("e-4")
    assert long.after(plain) is plain
    assert Cursor.read("e-6").after(plain) == Cursor.read("e-6")


def test_newest_opaque_cursor_wins():
    first, second = Cursor.read("zzz"), Cursor.read("aaa")
    assert second.after(first) is second
    assert Cursor.read("e-1").after(first) == Cursor.read("e-1")
    assert first.after(Cursor.read("e-9")) is first


def test_given_accepts_int_str_or_none():
    assert Cursor.given(None, "e1") is None
    assert Cursor.given(0) == Cursor("0", None, 0, plain=True)
    assert Cursor.given(7, "e1") == Cursor("7", "e1", 7, plain=True)
    assert Cursor.given("7", "e1") == Cursor("7", "e1", 7, plain=True)
    assert Cursor.given("e1-7") == Cursor("e1-7", "e1", 7)
    assert Cursor.given("e1-7", "e1") == Cursor("e1-7", "e1", 7)
    assert Cursor.given("opaque") == Cursor("opaque")


@pytest.mark.parametrize("bad", [True, 1.0, b"5", []])
def test_another_type_is_refused(bad):
    with pytest.raises(TypeError, match="last_event_id must be an int or a str"):
        Cursor.given(bad)


def test_an_epoch_of_another_type_is_refused():
    with pytest.raises(TypeError, match="epoch must be a str, not int"):
        Cursor.given(1, 5)


@pytest.mark.parametrize(
    ("last_event_id", "epoch", "message"),
    [
        (-1, None, "0 to 2\\^53-1, not -1"),
        (MAX_NUMBER + 1, None, "0 to 2"),
        ("", None, "a cursor must be 1 to 4096"),
        ("a b", None, "a cursor must be 1 to 4096"),
        (1, "", "an epoch must be 1 to 128"),
        (1, "a b", "an epoch must be 1 to 128"),
        (1, "x" * 129, "an epoch must be 1 to 128"),
        ("e1-7", "e2", "this cursor carries its own"),
        ("opaque", "e2", "this cursor carries its own"),
    ],
)
def test_out_of_range_cursor_is_rejected(last_event_id, epoch, message):
    with pytest.raises(ValueError, match=message):
        Cursor.given(last_event_id, epoch)


@pytest.mark.parametrize("epoch", ["e1", "A-Z.a_z~0-9", "x" * 128])
def test_an_epoch_of_a_response_is_kept(epoch):
    assert parse_epoch(epoch) == epoch


@pytest.mark.parametrize("odd", [None, "", "x" * 129, "a b", "é", "\u20ac", "a\n", "a,b", "\x00"])
def test_invalid_epoch_is_ignored(odd):
    assert parse_epoch(odd) is None


@pytest.mark.parametrize("text", ["5", "e1-5", "1ABCDE.0", "x" * 8192])
def test_the_cursor_of_channels_is_never_parsed(text):
    cursor = Cursor.opaque(text, "e9")
    assert cursor == Cursor(text)
    assert Cursor.given_opaque(text) == cursor
    assert cursor.after(Cursor.opaque("9")) is cursor, "the server's word counts"


@pytest.mark.parametrize("text", ["", "a b", "é", "a\n", "x" * 8193])
def test_header_unsafe_channel_cursor_is_rejected(text):
    assert Cursor.opaque(text) is None
    with pytest.raises(ValueError, match="a cursor must be 1 to 8192"):
        Cursor.given_opaque(text)


def test_channel_cursor_must_be_a_string():
    assert Cursor.given_opaque(None) is None
    with pytest.raises(TypeError, match=r"a string, not int; use stream\.cursor"):
        Cursor.given_opaque(5)
    with pytest.raises(ValueError, match="includes its epochs"):
        Cursor.given_opaque("5", "e1")
