"""Events are rejected if their JSON encoding would lose data."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import math
from datetime import UTC, datetime
from typing import Any, Generic, Literal, NewType, Optional, TypeVar

import msgspec
import pydantic
import pytest
from pydantic import AliasChoices, AliasGenerator, AliasPath, ConfigDict, Field

from tests.events.support import UserCreated
from tidegate.errors import InvalidEventClass, UnknownPayload
from tidegate.events import Envelope, EventBus, event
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


type Tree[T] = list[Tree[T]] | T
type Many = list[Excluded]
type Pair[T] = tuple[T, Many]
type Chosen[T = Excluded] = list[T]


class FineAliased(pydantic.BaseModel):
    tree: Tree[Fine]
    numbers: Chosen[int]
    json_value: pydantic.JsonValue


class Aliased(pydantic.BaseModel):
    below: Many


class GenericAliased(pydantic.BaseModel):
    below: Pair[int]


class Renamed(pydantic.BaseModel):
    below: NewType("Special", Excluded)


class Bounded[T: Excluded](pydantic.BaseModel):
    below: T


class Constrained[T: (int, Excluded)](pydantic.BaseModel):
    below: T


class Defaulted[T = Excluded](pydantic.BaseModel):
    below: T


@pytest.mark.parametrize("cls", [Fine, FineByName, FineData, FineAliased, RawEvent, dict])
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
        *(
            (cls, "field a of Excluded is left out")
            for cls in (Aliased, GenericAliased, Renamed, Bounded, Constrained, Defaulted)
        ),
    ],
)
def test_lossy_field_is_rejected(cls, problem):
    with pytest.raises(InvalidEventClass, match=problem):
        Declaration("odd.made", cls, None, ())


type EarlyFine = list[LateFine]
type EarlyLossy = list[LateLossy]


@event("early.fine")
class BeforeFine(pydantic.BaseModel):
    below: EarlyFine


@event("early.lossy")
class BeforeLossy(pydantic.BaseModel):
    below: EarlyLossy


class LateFine(pydantic.BaseModel):
    a: int


class LateLossy(pydantic.BaseModel):
    a: int = Field(1, exclude=True)


async def test_class_that_is_defined_later_is_checked_at_a_publish():
    async with EventBus() as bus:
        await bus.publish(BeforeFine(below=[LateFine(a=2)]))
        for _ in range(2):
            with pytest.raises(InvalidEventClass, match="field a of LateLossy is left out"):
                await bus.publish(BeforeLossy(below=[LateLossy(a=2)]))


@event("generic.struct")
class StructBox[T](msgspec.Struct):
    item: T


@event("generic.dataclass")
@dataclasses.dataclass
class DataBox[T]:
    item: T


@event("generic.twice")
class FirstBox[T](msgspec.Struct):
    item: T


@event("generic.twice")
class LastBox[T](msgspec.Struct):
    item: T


@event("generic.model")
class ModelBox[T](pydantic.BaseModel):
    item: T


@pytest.mark.parametrize("box", [StructBox, DataBox, ModelBox])
async def test_class_with_type_parameters_is_an_event(box):
    received = asyncio.Queue()

    async def receive(envelope):
        received.put_nowait(envelope)

    receive.__annotations__ = {"envelope": Envelope[box[int]]}
    bus = EventBus()
    bus.on(box)(receive)
    async with bus:
        await bus.publish(box(item=5))
        assert (await received.get()).payload == box(item=5)
        with pytest.raises(UnknownPayload, match="JSON cannot represent nan"):
            await bus.publish(box(item=math.nan))


async def test_annotation_with_type_arguments_selects_the_class_of_an_event():
    received = asyncio.Queue()
    bus = EventBus()

    @bus.on("generic.twice")
    async def receive(box: FirstBox[int]):
        received.put_nowait(box)

    async with bus:
        await bus.publish(RawEvent("generic.twice", {"item": 5}))
        assert await received.get() == FirstBox(5)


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
    return Declaration("odd.made", type(made), None, ()).encode(made)


@pytest.mark.parametrize("number", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize("make", [Struct, Model, lambda **fields: RawEvent("a", fields)])
def test_non_finite_float_is_rejected(make, number):
    for fields in (
        {"a": number},
        {"b": number},
        {"c": [None, {"x": ({number}, 1)}]},
        {"c": frozendict(x=number)},
    ):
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
