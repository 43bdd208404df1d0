"""Events are rejected if their JSON encoding would lose data."""

from __future__ import annotations

import json
import math
from datetime import UTC, datetime
from typing import Any, Generic, Literal, Optional, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, ConfigDict, Field

from tests.events.support import UserCreated
from tidegate.errors import InvalidEventClass, UnknownPayload
from tidegate.events.model.declaration import Declaration, RawEvent
from tidegate.events.model.lossless import check_fields, is_plain

# -- fields ------------------------------------------------------------------------------


class Fine(pydantic.BaseModel):
    a: int = Field(alias="A")
    b: int = Field(1, validation_alias=AliasChoices("b", "old_b"))
    c: Literal["x"] | None = None
    more: list[Fine] = []


class FineByName(pydantic.BaseModel):
    model_config = ConfigDict(populate_by_name=True)
    a: int = Field(validation_alias="A")


@pydantic.dataclasses.dataclass
class FineData:
    a: int = Field(alias="A")


class ReadOtherwise(pydantic.BaseModel):
    a: int = Field(1, validation_alias="A")


class WrittenOtherwise(pydantic.BaseModel):
    a: int = Field(serialization_alias="A")


class ReadFromWithin(pydantic.BaseModel):
    a: int = Field(validation_alias=AliasPath("all", 0))


class Generated(pydantic.BaseModel):
    model_config = ConfigDict(alias_generator=AliasGenerator(validation_alias=str.upper))
    a: int


class Excluded(pydantic.BaseModel):
    a: int = Field(1, exclude=True)


@pydantic.dataclasses.dataclass
class ExcludedData:
    a: int = Field(1, exclude=True)


class Around(pydantic.BaseModel):
    below: dict[str, list[Excluded | None]] = {}


@pytest.mark.parametrize("cls", [Fine, FineByName, FineData, RawEvent, dict])
def test_lossless_fields_are_accepted(cls):
    check_fields(cls)


@pytest.mark.parametrize(
    ("cls", "problem"),
    [
        (ReadOtherwise, "field a of ReadOtherwise is written as a and read by another name"),
        (WrittenOtherwise, "is written as A and read by another name"),
        (ReadFromWithin, "is written as a and"),
        (Generated, "is written as a and"),
        (Excluded, "field a of Excluded is left out of its JSON"),
        (ExcludedData, "is left out"),
        (Around, "Around is not a valid event class: field a of Excluded is left out"),
    ],
)
def test_lossy_field_is_rejected(cls, problem):
    with pytest.raises(InvalidEventClass, match=problem):
        Declaration("odd.made", cls, None, ())


# -- values ------------------------------------------------------------------------------


class Struct(msgspec.Struct):
    a: float = 0.0
    b: float | None = None
    c: Any = None


class Model(pydantic.BaseModel):
    a: float = 0.0
    b: float | None = None
    c: Any = None


class Written(pydantic.BaseModel):
    model_config = ConfigDict(ser_json_inf_nan="strings")
    a: float = 0.0
    b: None = None


class Secret(pydantic.BaseModel):
    word: pydantic.SecretStr
    below: list[Secret] = []


class Told(Secret):
    @pydantic.field_serializer("word", when_used="json")
    def tell(self, word):
        return word.get_secret_value()


def encode(made):
    if isinstance(made, RawEvent):
        return made.encode()
    declaration = Declaration("odd.made", type(made), None, ())
    body = declaration.encode(made)
    assert declaration.may_lose
    declaration.check(made, body)
    return body


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("make", [Struct, Model, lambda **fields: RawEvent("a", fields)])
def test_non_finite_float_is_rejected(make, number):
    for fields in ({"a": number}, {"b": number}, {"c": [None, {"x": ({number}, 1)}]}):
        with pytest.raises(UnknownPayload, match=f"JSON cannot represent {number}"):
            encode(make(**fields))


@pytest.mark.parametrize("number", [math.nan, math.inf])
def test_custom_serializer_can_encode_non_finite_floats(number):
    assert json.loads(encode(Written(a=number)))["b"] is None


@pytest.mark.parametrize(
    "made",
    [
        Struct(),
        Struct(c={"null": None, "at": datetime(2026, 1, 2, tzinfo=UTC), "some": (1, None)}),
        Model(c=[None, "**********"]),
        RawEvent("a", {"at": datetime(2026, 1, 2, tzinfo=UTC), "b": None}),
        RawEvent("a", [None, msgspec.Raw(b'{"a": null}')]),
        RawEvent("a", msgspec.Raw(b"[null]")),
        Secret(word=""),
        Secret(word="**********"),
        Told(word="hunter2", below=[]),
    ],
)
def test_json_compatible_values_are_accepted(made):
    json.loads(encode(made))


class Plain(msgspec.Struct):
    a: str
    b: list[int] | None = None
    c: Optional[datetime] = None  # noqa: UP045 - some write it so


class Nested(msgspec.Struct):
    a: list[list[float]]


ItemT = TypeVar("ItemT")


class Box(msgspec.Struct, Generic[ItemT]):
    item: ItemT
    weight: float


class Boxed(msgspec.Struct):
    a: Box[int]


def test_is_plain_detects_simple_classes():
    assert all(map(is_plain, (Plain, UserCreated)))
    assert not any(map(is_plain, (Nested, Boxed, Struct)))


def test_masked_secret_is_rejected():
    for made in (Secret(word="hunter2"), Secret(word="", below=[Secret(word="hunter2")])):
        with pytest.raises(UnknownPayload, match="a secret would be masked"):
            encode(made)


def test_none_in_required_field_is_rejected():
    with pytest.raises(UnknownPayload, match="no handler could read it: Expected `float`"):
        encode(Struct(a=None))


@pytest.mark.parametrize("text", [b"{", b"", b'"\xff"', b"1 2", b"[" * 100_000 + b"]" * 100_000])
def test_invalid_raw_json_is_rejected(text):
    with pytest.raises(UnknownPayload):
        encode(RawEvent("a", msgspec.Raw(text)))
