"""Sanitizing text from a server, and recognizing refusals."""

import json
import typing
import unicodedata

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.client.support import control, frame
from tidegate.channel.frames import StreamErrorKind
from tidegate.client.control import REFUSING_KINDS
from tidegate.client.refusal import MAX_SHOWN, escape_text, parse_rejection_frame, refusal
from tidegate.sse import Decoder
from tidegate.stream.responses import refuse

HOSTILE = "\x1b[2J\x07\x9b31m\x7f\u202eevil\u2066\u200b\u2028\r\n\ud800 é日"


def only(data):
    (event,) = Decoder().feed(data)
    return event


def stream_error(**data):
    return only(control("stream_error", **data))


def test_escape_text_keeps_only_printable_characters():
    assert escape_text(HOSTILE) == (
        r"\x1b[2J\x07\x9b31m\x7f\u202eevil\u2066\u200b\u2028\r\n\ud800 é日"
    )


@given(st.text(st.characters()), st.integers(1, 100))
def test_escaped_text_is_safe_and_bounded(text, limit):
    out = escape_text(text, limit)
    assert len(out) <= limit
    assert not any(unicodedata.category(char) in {"Cc", "Cf", "Cs", "Zl", "Zp"} for char in out)
    if text.isprintable() and len(text) <= limit:
        assert out == text


def test_truncation_adds_an_ellipsis():
    assert escape_text("x" * 512) == "x" * 512
    assert escape_text("x" * 10**6) == "x" * 511 + "…"
    assert len(escape_text("\x1b" * 10**6)) == MAX_SHOWN


@pytest.mark.parametrize(
    ("body", "code", "message"),
    [
        (b'{"error": "none", "code": "session_not_found"}', "session_not_found", "none"),
        (b'{"error": 5, "code": 6}', None, "Not Found"),
        (b"<html>", None, "Not Found"),
        (b"[1]", None, "Not Found"),
        (b"", None, "Not Found"),
    ],
)
def test_refusal_body_gives_code_and_message(body, code, message):
    assert refusal("Not Found", body) == (code, message)


def test_empty_refusal_has_a_default_message():
    assert refusal("", b"") == (None, "no reason given")
    assert refusal("", b'{"error": ""}') == (None, "no reason given")


def test_refusal_texts_are_sanitized():
    hostile = HOSTILE.replace("\ud800", "") * 100
    body = json.dumps({"error": hostile, "code": hostile}).encode()
    for text in (*refusal("x", body), *refusal(hostile, b"")[1:]):
        assert text.isprintable()
        assert len(text) <= MAX_SHOWN


def test_rejection_frame_gives_the_reason():
    frame_ = stream_error(error="full\x1b[2J", errorKind="subscriber_limit")
    assert parse_rejection_frame(frame_) == r"subscriber_limit: full\x1b[2J"
    assert parse_rejection_frame(stream_error(errorKind="draining")) == "draining"
    assert (
        len(parse_rejection_frame(stream_error(error="x" * 10**5, errorKind="draining")))
        == MAX_SHOWN
    )


@pytest.mark.parametrize(
    "first",
    [
        frame(1),
        control("replay_complete", replayedCount=0),
        control("stream_error", error="x", errorKind="internal"),
        control("stream_error", error="x", errorKind="revoked"),
        control("stream_error", error="x", errorKind=[]),
        control("stream_error"),
        b'data: {"v": 1, "type": "stream_error", "data": 5}\n\n',
        b"event: stream_error\ndata: draining\n\n",
    ],
)
def test_other_first_frames_are_not_rejections(first):
    assert parse_rejection_frame(only(first)) is None


@pytest.mark.parametrize("kind", typing.get_args(StreamErrorKind))
def test_rejection_kinds_match_the_server(kind):
    scope = {"headers": [(b"accept", b"text/event-stream")]}
    try:
        status = refuse(scope, kind, "why", form="status").status_code
    except KeyError:
        status = None
    assert (status in {429, 503}) is (kind in REFUSING_KINDS)
    if status is not None:
        answer = refuse(scope, kind, "why")
        assert parse_rejection_frame(only(bytes(answer.body))) == f"{kind}: why"
        names = {name for name, _ in answer.raw_headers}
        assert not names & {b"tidegate-stream-id", b"last-event-id"}, "the client takes it for one"
