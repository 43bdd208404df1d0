"""Preparing an event for sending: its id, headers, middlewares and validation."""

import pytest
from msgspec.structs import replace

from tests.events.support import UserCreated
from tidegate.errors import InvalidEventType, PayloadTooLarge
from tidegate.events import Middleware, RawEvent
from tidegate.events.publish.publisher import Options, Preparer, encode_frame


class Change(Middleware):
    def __init__(self, **fields):
        self.fields = fields

    def prepare(self, envelope):
        return replace(envelope, **self.fields)


def test_ids_sort_by_time():
    preparer = Preparer("s", [])
    ids = [preparer.envelope(UserCreated("7")).id for _ in range(100)]
    assert ids == sorted(set(ids))
    assert ids[0][14] == "7"


def test_the_publishers_headers_are_copied():
    headers = {"a": "b"}
    envelope = Preparer("s", []).envelope(UserCreated("7"), Options(headers=headers))
    headers["a"] = "c"
    assert envelope.headers == {"a": "b"}


def test_a_key_that_is_too_long_is_refused():
    preparer = Preparer("s", [])
    assert preparer.envelope(UserCreated("\u00e9" * 127)).key == "\u00e9" * 127
    for key in ("x" * 256, "\u00e9" * 128):
        with pytest.raises(ValueError, match="key"):
            preparer.envelope(UserCreated(key))


def test_middleware_output_is_validated():
    many = {str(number): "" for number in range(33)}
    with pytest.raises(PayloadTooLarge):
        Preparer("s", [Change(headers=many)]).envelope(UserCreated("7"))
    with pytest.raises(InvalidEventType):
        Preparer("s", [Change(type="a b")]).envelope(UserCreated("7"))


def test_headers_that_a_middleware_adds_in_place_are_checked_too():
    class Add(Middleware):
        def prepare(self, envelope):
            envelope.headers["note"] = "x" * 1025
            return envelope

    with pytest.raises(PayloadTooLarge, match="header 'note'"):
        Preparer("s", [Add()]).envelope(UserCreated("7"))


class Stamp(Middleware):
    def prepare(self, envelope):
        envelope.headers["by"] = "me"


class Unknown(Middleware):
    def prepare(self, envelope):
        return envelope.payload


@pytest.mark.parametrize("wrong", [Stamp(), Unknown()])
def test_a_middleware_that_forgets_to_return_the_envelope_is_named(wrong):
    with pytest.raises(TypeError, match=rf"^{type(wrong).__name__}\.prepare returned "):
        Preparer("s", [Change(), wrong]).envelope(UserCreated("7"))


def test_dropped_event_is_logged(caplog):
    class Drop(Middleware):
        def prepare(self, envelope):
            return None

    caplog.set_level("INFO")
    assert Preparer("s", [Drop()]).envelope(UserCreated("7")) is None
    assert "Drop.prepare dropped user.created" in caplog.text


def test_a_middleware_may_change_the_payload():
    changed = Preparer("s", [Change(payload=RawEvent("a", 1))]).envelope(UserCreated("7"))
    assert encode_frame(changed).body == b"1"
