import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.events.dlq import MAX_ERROR_BYTES, format_error, scrub


class Speechless(Exception):
    def __str__(self):
        return self.text


@pytest.mark.parametrize(
    ("error", "text"),
    [(OSError("no"), "OSError: no"), (OSError(), "OSError"), (Speechless(), "Speechless")],
)
def test_format_error_shows_class_and_message(error, text):
    assert format_error(error) == text


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (
            "postgres://u:p@ss@db.example:5432/shop failed",
            "postgres://***@db.example:5432/shop failed",
        ),
        ("password=hunter2, user=x", "password=***, user=x"),
        ("AWS_SECRET_ACCESS_KEY=abc", "AWS_SECRET_ACCESS_KEY=***"),
        ('{"api_key": "ab cd", "n": 1}', '{"api_key": ***, "n": 1}'),
        ("{'token': 'ab cd'}", "{'token': ***}"),
        ("X-Api-Key: abc", "X-Api-Key: ***"),
        ("GET /a?access_token=abc&page=1", "GET /a?access_token=***&page=1"),
        ("sent Bearer abc.def", "sent Bearer ***"),
        ("eyJhbGciOiJub25lIn0.eyJzdWIiOiIxIn0. is expired", "*** is expired"),
        ("connect to 10.0.0.1:5432 refused", "connect to *** refused"),
        ("connect to [fe80::1%eth0]:5432 refused", "connect to *** refused"),
        ("2001:db8:0:0:0:0:0:1, ::1 and 2001:db8::1", "***, *** and ***"),
    ],
)
def test_secrets_and_addresses_are_hidden(text, shown):
    assert scrub(text) == shown


@pytest.mark.parametrize(
    "text",
    ["at 12:30:45 std::vector", "version 1.2.3", "KeyError: 'user_id'", "the password is wrong"],
)
def test_harmless_text_is_unchanged(text):
    assert scrub(text) == text


def test_the_text_is_one_short_line():
    assert scrub("a\n  b\tc") == "a b c"
    assert scrub("é" * 1000) == "é" * (MAX_ERROR_BYTES // 2)
    assert scrub("x" + "é" * 1000) == "x" + "é" * ((MAX_ERROR_BYTES - 1) // 2)


def test_secret_at_truncation_point_is_hidden():
    text = "x" * 240 + " password=hunter2"
    assert scrub(text) == "x" * 240 + " password=***"


@given(st.text())
def test_output_is_bounded_valid_utf8(text):
    assert len(scrub(text + "\ud800").encode()) <= MAX_ERROR_BYTES
