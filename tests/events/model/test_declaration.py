from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import Enum
from uuid import UUID

import msgspec
import pydantic
import pytest

from tidegate.errors import InvalidEventClass, InvalidEventType, UnknownPayload
from tidegate.events.model.declaration import (
    Declaration,
    RawEvent,
    declaration_of,
    declaration_of_type,
    event,
    named_by,
)

NOW = datetime(2026, 1, 2, 3, 4, 5, 678901, UTC)


@event("struct.made", key="user_id", channel="user:{user_id}")
class Struct(msgspec.Struct):
    user_id: str
    at: datetime = NOW
    below: list[Struct] = []


@event("model.made", key="user_id", channel="user:{user_id}")
class Model(pydantic.BaseModel):
    user_id: str = pydantic.Field(alias="userId")
    at: datetime = NOW
    below: list[Model] = []


@event("dataclass.made", key="user_id", channel="user:{user_id}")
@dataclass
class Data:
    user_id: str
    at: datetime = NOW
    below: tuple[Data, ...] = ()


@event("pydantic-dataclass.made", key="user_id", channel="user:{user_id}")
@pydantic.dataclasses.dataclass
class CheckedData:
    user_id: str
    at: datetime = NOW
    below: tuple[CheckedData, ...] = ()


EVENTS = [Struct("7"), Model(userId="7"), Data("7"), CheckedData("7")]


@pytest.mark.parametrize("made", EVENTS, ids=lambda made: type(made).__name__)
def test_each_event_class_round_trips(made):
    declaration = declaration_of(type(made))
    assert declaration is declaration_of_type(declaration.type)
    assert declaration.cls is type(made)
    body = declaration.encode(made)
    assert json.loads(body)["at"] == "2026-01-02T03:04:05.678901Z"
    for given in (body, msgspec.Raw(body)):
        again = declaration.decode(given)
        assert again == made
        assert again is not made
    assert declaration.key_of(made) == "7"
    assert declaration.channels_of(made) == ["user:7"]


@pytest.mark.parametrize("made", EVENTS, ids=lambda made: type(made).__name__)
def test_mismatched_json_is_rejected(made):
    declaration = declaration_of(type(made))
    for body in (b"{}", b"[]", b"", b"\xff", b'{"user_id": 1, "userId": 1}'):
        with pytest.raises(UnknownPayload, match=declaration.cls.__name__) as caught:
            declaration.decode(body)
        assert caught.value.event_type == declaration.type


@pytest.mark.parametrize("made", EVENTS, ids=lambda made: type(made).__name__)
def test_unserializable_value_is_rejected(made):
    made = type(made)(**{"userId" if isinstance(made, Model) else "user_id": "7"})
    made.at = object()
    with pytest.raises(UnknownPayload, match="cannot be written as JSON"):
        declaration_of(type(made)).encode(made)


@pytest.mark.parametrize("made", [Struct(7), Data(7), Struct("7", below=[Struct(7)])])
def test_wrongly_typed_field_is_named(made):
    with pytest.raises(UnknownPayload, match=r"could read it: Expected `str`, got `int`.*user_id"):
        declaration_of(type(made)).encode(made)


class Tangled(msgspec.Struct):
    below: Struct | RawEvent  # nothing tells them apart


class Early(msgspec.Struct):
    below: NeverDefined  # noqa: F821


class EarlyModel(pydantic.BaseModel):
    below: NeverDefined  # noqa: F821


@pytest.mark.parametrize("cls", [Tangled, Early, EarlyModel])
def test_unsupported_class_fails_on_use(cls):
    declaration = Declaration("odd.made", cls, None, ())
    for _ in range(2):
        with pytest.raises(UnknownPayload, match=f"it is not a valid {cls.__name__}"):
            declaration.decode(b'{"below": {}}')
        with pytest.raises((InvalidEventClass, UnknownPayload), match="as JSON"):
            declaration.encode(msgspec.convert({}, msgspec.Struct))


# -- events without a class --------------------------------------------------------------


def test_a_raw_event_has_its_json():
    assert RawEvent("a", {"at": NOW}).encode() == b'{"at":"2026-01-02T03:04:05.678901Z"}'
    assert RawEvent("a").encode() == b"null"
    with pytest.raises(UnknownPayload, match="payload of a "):
        RawEvent("a", object()).encode()


# -- what is refused ---------------------------------------------------------------------


def test_a_bad_type_is_refused_at_once():
    with pytest.raises(InvalidEventType):
        event("user created")


class Plain:
    user_id: str


class Child(Data):
    more: str


@pytest.mark.parametrize("cls", [Plain, Child, int, Enum, Struct("7"), lambda: None])
def test_unsupported_event_class_is_rejected(cls):
    with pytest.raises(InvalidEventClass, match="it is no"):
        event("a")(cls)


@pytest.mark.parametrize("text", ["name", "{name}", "{", "}", "a{user_id", "{{user_id}}", "", "{}"])
def test_a_key_or_channel_that_names_no_field_is_refused(text):
    with pytest.raises(InvalidEventClass):
        event("a", key=text)(Struct)
    with pytest.raises(InvalidEventClass):
        event("a", channel=["user:{user_id}", f"{text}{{}}"])(Struct)


def test_a_class_that_was_not_declared_has_no_declaration():
    class Derived(Struct):
        more: str = ""

    for cls in (Plain, Derived):
        with pytest.raises(InvalidEventClass, match="declare it with @event"):
            declaration_of(cls)
    assert declaration_of_type("never.declared") is None


@pytest.mark.parametrize(
    ("annotation", "is_one"),
    [
        (Struct, True),
        ("Struct", True),
        ("shop.Struct | None", True),
        (Struct("7"), False),
        (int, False),
        ("Strut", False),
        (None, False),
    ],
)
def test_declared_class_is_found_in_annotations(annotation, is_one):
    assert (declaration_of(Struct) in named_by(annotation)) is is_one


@pytest.mark.parametrize("cls", [Struct, Model, Data, Plain])
def test_publishing_a_class_asks_for_an_instance(cls):
    with pytest.raises(InvalidEventClass, match="publish an instance of the event class"):
        declaration_of(type(cls))


def test_last_declared_class_wins():
    @event("view.made")
    class First(msgspec.Struct):
        a: int

    @event("view.made")
    class Second(msgspec.Struct):
        a: int

    assert declaration_of_type("view.made").cls is Second
    assert declaration_of(First).type == "view.made"
    assert declaration_of_type("view.made", First(1)).cls is First
    assert declaration_of_type("view.made", Struct("7")).cls is Second


# -- keys and channels -------------------------------------------------------------------


class Colour(Enum):
    RED = "red"


class Name(str):
    __slots__ = ()


class Many(msgspec.Struct):
    a: object = "a"
    b: object = "b"


def declared(**options):
    return Declaration("many.made", Many, options.get("key"), options.get("channel", ()))


@pytest.mark.parametrize(
    ("value", "text"),
    [
        ("x", "x"),
        (Name("x"), "x"),
        (0, "0"),
        (Colour.RED, "red"),
        (UUID(int=1), "00000000-0000-0000-0000-000000000001"),
        ("100%s", "100%s"),
    ],
)
def test_key_formats_field_values(value, text):
    assert declared(key="a").key_of(Many(value)) == text
    assert declared(key="%d{b}:{a}%").key_of(Many(value)) == f"%db:{text}%"


@pytest.mark.parametrize("value", [None, "", msgspec.UNSET])
def test_an_event_whose_field_is_empty_has_no_key_and_no_channel(value):
    declaration = declared(key="{a}:{b}", channel=["all", "some:{a}"])
    assert declaration.key_of(Many(value)) is None
    assert declared(key="a").key_of(Many(value)) is None
    with pytest.raises(UnknownPayload, match=r"a field of channel some:\{a\} is empty"):
        declaration.channels_of(Many(value))


def test_an_event_may_have_neither_key_nor_channel_or_several_channels():
    assert declared().key_of(Many()) is None
    assert declared().channels_of(Many()) == []
    assert declared(channel=["all", "{a}:{b}"]).channels_of(Many()) == ["all", "a:b"]


def test_repr_shows_type_and_class():
    assert repr(declared()) == "Declaration('many.made', Many)"


def test_a_lone_surrogate_in_a_model_is_replaced():
    encoded = declaration_of(Model).encode(Model(userId="a\ud800"))
    assert json.loads(encoded)["userId"] == "a\ufffd"
