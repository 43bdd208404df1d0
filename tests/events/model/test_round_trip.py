"""An event is refused if a handler would read other values than were published."""

import re
from collections import deque
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum, StrEnum
from typing import Annotated, Any, ClassVar, Literal, NamedTuple, TypedDict
from unittest.mock import Mock
from uuid import UUID, uuid4

import msgspec
import pytest
import sqlmodel
from hypothesis import given
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    PlainSerializer,
    SerializeAsAny,
    create_model,
)
from pydantic.alias_generators import to_camel

from tidegate.errors import InvalidEventClass, UnknownPayload
from tidegate.events.model import round_trip
from tidegate.events.model.declaration import Declaration

AT = datetime(2027, 1, 2, 3, 4, 5, tzinfo=UTC)


class Charge(BaseModel):
    cents: int


class Refund(BaseModel):
    cents: int


class PartialCharge(Charge):
    pass


class Tagged(BaseModel):
    kind: Literal["tagged"] = "tagged"


class Plan(StrEnum):
    PRO = "pro"


class Color(Enum):
    RED = "red"


class Light(Enum):
    RED = "red"


class Level(Enum):
    LOW = 1


class Page[T](BaseModel):
    items: list[T]


@dataclass
class Booking:
    entry: Charge | Refund


class Row(TypedDict):
    entry: Charge | Refund


class Pair(NamedTuple):
    entry: Charge | Refund


class OtherPair(NamedTuple):
    entry: Charge | Refund


class Discounted(BaseModel):
    discount: int = Field(0, exclude_if=lambda discount: discount < 10)


class OneWay(BaseModel):
    model_config = ConfigDict(
        alias_generator=to_camel, validate_by_name=True, validate_by_alias=False
    )
    seat_count: int = 1


class Price(sqlmodel.SQLModel, table=True):
    __tablename__ = "round_trip_price"
    amount: Decimal = sqlmodel.Field(primary_key=True)


type Entry = Charge | Refund
type Either[T] = Charge | T
REFUND = Refund(cents=5)


def encode(event):
    return Declaration("shop.changed", type(event), None, ()).encode(event)


def build(hint, value):
    return create_model("Changed", value=(hint, ...))(value=value)


@pytest.mark.parametrize(
    ("hint", "value", "path"),
    [
        (Charge | Refund, REFUND, "$.value"),
        (Charge | Refund | None, REFUND, "$.value"),
        (Charge | PartialCharge, PartialCharge(cents=5), "$.value"),
        (Entry, REFUND, "$.value"),
        (Either[Refund], REFUND, "$.value"),
        (list[Entry], [Charge(cents=1), REFUND], "$.value[1]"),
        (list[Charge] | list[Refund], [REFUND], "$.value[0]"),
        (list[Booking], [Booking(Charge(cents=1)), Booking(REFUND)], "$.value[1].entry"),
        (list[Row | list[Entry]], [{"entry": Charge(cents=1)}, [REFUND]], "$.value[1][0]"),
        (deque[Entry], [REFUND], "$.value[0]"),
        (Price, Price(amount=Decimal(5)), "$.value.amount"),
        (tuple[int, Entry], (1, REFUND), "$.value[1]"),
        (dict[str, Entry], {"last": REFUND}, "$.value.last"),
        (Page[Entry], {"items": [REFUND]}, "$.value.items[0]"),
        (Booking, Booking(REFUND), "$.value.entry"),
        (Row, {"entry": REFUND}, "$.value.entry"),
        (Pair | OtherPair, OtherPair(Charge(cents=5)), "$.value"),
        (Pair, Pair(REFUND), "$.value.entry"),
        (dict[int | str, int], {"a": 1, 7: 2}, "$.value.7"),
        (dict[int, Entry], {7: REFUND}, "$.value.7"),
        (set[str | Decimal], {"a", Decimal(7)}, "$.value"),
        (Decimal | str, "007", "$.value"),
        (Decimal | str, "7", "$.value"),
        (str | Decimal, Decimal(7), "$.value"),
        (list[Color | Light], [Light.RED], "$.value[0]"),
        (str | bytes, b"7", "$.value"),
        (Annotated[int | str, PlainSerializer(str)], 7, "$.value"),
        (Annotated[Level | str, PlainSerializer(lambda level: "1")], Level.LOW, "$.value"),
        (list[Annotated[int | str, PlainSerializer(str)]], ["a", 7], "$.value[1]"),
        (UUID | str, UUID(int=10).hex, "$.value"),
        (Annotated[Decimal, AfterValidator(lambda amount: -amount)], 5, "$.value"),
        (Annotated[float, AfterValidator(lambda price: price * 1.000001)], 5, "$.value"),
        (Annotated[str, AfterValidator(lambda name: f"_{name}")], "a", "$.value"),
        (Annotated[str, AfterValidator(lambda text: text[:-1])], "abc", "$.value"),
        (Annotated[list[int], AfterValidator(lambda ids: ids[1:])], [1, 2, 3], "$.value"),
        (Annotated[int, AfterValidator(lambda euros: 100 * euros)], 5, "$.value"),
        (list[Annotated[str, AfterValidator(lambda text: f"{text}!")]], ["a"], "$.value[0]"),
        (Discounted, Discounted(discount=5), "$.value.discount"),
        (OneWay, OneWay(seat_count=40), "$.value.seatCount"),
    ],
)
def test_a_changed_value_is_refused_with_its_path(hint, value, path):
    with pytest.raises(UnknownPayload, match=re.escape(path) + r"(\. | as |, )"):
        encode(build(hint, value))


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Charge | Refund, Charge(cents=5)),
        (Charge | Tagged, Tagged()),
        (Charge | Tagged, PartialCharge(cents=5)),
        (Page[int] | Tagged, Page[int](items=[1])),
        (int | str, "7"),
        (float | int, 5),
        (Pair, Pair(Charge(cents=5))),
        (dict[int | str, int], {"7": 1}),
        (dict[date, int | str], {date(2027, 1, 2): 1}),
        (dict[Any, int | str], {7: 1}),
        (set[int | str], {7, "7"}),
        (Plan | str, "pro"),
        (str | Plan, Plan.PRO),
        (str | date, date(2027, 1, 2)),
        (str | int | datetime | None, AT),
        (UUID | str, str(UUID(int=10))),
        (Color | str, "red"),
        (set[str | date], {"a", date(2027, 1, 2)}),
        (dict[str | UUID, int], {UUID(int=10): 1}),
        (
            Annotated[list[int | str | UUID], AfterValidator(lambda ids: ids[::-1])],
            [7, UUID(int=1)],
        ),
        (list[int] | tuple[int, ...], (1, 2)),
        (dict[str, Any] | str, {"at": AT, "pair": (1, 2)}),
        (set[str], {f"tag{number}" for number in range(40)}),
        (Annotated[str, AfterValidator(str.lower)], "Ann"),
        (Annotated[float, PlainSerializer(lambda ratio: round(ratio, 2))], 1 / 3),
        (Annotated[datetime, PlainSerializer(lambda at: at.strftime("%d/%m"))], AT),
        (Discounted, Discounted()),
        (Discounted, Discounted(discount=30)),
    ],
)
def test_an_unchanged_value_is_accepted(hint, value):
    assert encode(build(hint, value))


TEXTS = st.text("ab -_\n\u00a0", max_size=12)
TIDYING = {
    "preview": (str, lambda text: text.strip()[:5], TEXTS),
    "slug": (str, lambda text: "-".join(text.split()).strip("-")[:5], TEXTS),
    "ids": (list[int], lambda ids: list(set(ids)), st.lists(st.integers(0, 99))),
    "uuids": (list[UUID], lambda ids: list(set(ids)), st.lists(st.uuids())),
    "tags": (list[str], lambda tags: [tag.strip()[:5] for tag in reversed(tags)], st.lists(TEXTS)),
    "labels": (
        dict[str, int],
        lambda labels: {label.strip()[:5]: count for label, count in labels.items()},
        st.dictionaries(TEXTS, st.integers(0, 9), max_size=1),
    ),
    "shares": (
        list[float],
        lambda votes: [count / sum(votes) for count in votes],
        st.lists(st.integers(1, 999)),
    ),
}


@pytest.mark.parametrize("name", TIDYING)
@pytest.mark.parametrize("kind", ["model", "dataclass"])
def test_a_value_that_is_only_tidied_is_accepted(name, kind):
    hint, tidy, values = TIDYING[name]

    @dataclass
    class Tidied:
        value: hint

        def __post_init__(self):
            self.value = tidy(self.value)

    model = create_model("Tidied", value=Annotated[hint, AfterValidator(tidy)])
    cls = model if kind == "model" else Tidied
    declaration = Declaration("shop.tidied", cls, None, ())

    @given(values)
    def check(value):
        assert isinstance(declaration.decode(declaration.encode(cls(value=value))), cls)

    check()


def test_hints_are_resolved_once_for_all_items(monkeypatch):
    list_members = Mock(wraps=round_trip.list_members)
    monkeypatch.setattr(round_trip, "list_members", list_members)
    counts = []
    for length in 1, 50:
        list_members.reset_mock()
        encode(build(list[dict[str, list[int | str]]], [{"sizes": [1, "XL"]}] * length))
        counts.append(list_members.call_count)
    assert counts[0] == counts[1]


def test_a_default_that_nothing_has_validated_is_accepted():
    class Opened(BaseModel):
        name: Annotated[str, AfterValidator(str.lower)] = "Shop"

    assert encode(Opened()) == b'{"name":"Shop"}'


def test_an_excluded_field_of_a_nested_dataclass_is_refused():
    @dataclass
    class Line:
        discount: Annotated[int, Field(exclude=True)] = 0

    with pytest.raises(InvalidEventClass, match="discount of Line"):
        encode(build(list[Line], []))


def test_a_required_field_that_is_only_written_is_refused():
    class Required(OneWay):
        seat_count: int

    with pytest.raises(UnknownPayload, match="no handler could read it"):
        encode(Required(seat_count=40))


def test_a_post_init_that_changes_a_value_again_is_refused():
    class PriceSet(msgspec.Struct):
        amount: int

        def __post_init__(self):
            self.amount *= 100

    @dataclass
    class Created:
        id: UUID = field(init=False)

        def __post_init__(self):
            self.id = uuid4()

    for event, path in (PriceSet(5), "$.amount"), (Created(), "$.id"):
        with pytest.raises(UnknownPayload, match=re.escape(path)):
            encode(event)


def test_a_post_init_that_resets_a_value_is_refused():
    @dataclass
    class Cart:
        items: list[int] = field(init=False)

        def __post_init__(self):
            self.items = []

    cart = Cart()
    cart.items.append(3)
    with pytest.raises(UnknownPayload, match=re.escape("$.items")):
        encode(cart)


def test_class_variables_and_unset_fields_are_not_compared():
    @dataclass
    class Paid:
        PATTERN: ClassVar = re.compile("paid")
        total: float

    class Changed(msgspec.Struct):
        total: float
        note: str | msgspec.UnsetType = msgspec.UNSET

    assert encode(Paid(5)) == encode(Changed(5)) == b'{"total":5.0}'


def test_a_post_init_that_normalizes_is_accepted():
    @dataclass
    class Joined:
        email: str
        fee: Decimal

        def __post_init__(self):
            self.email = self.email.lower()

    assert encode(Joined("Ann@Example.com", 5)) == b'{"email":"ann@example.com","fee":"5"}'


def test_a_field_that_sends_any_model_is_accepted():
    class Noted(BaseModel):
        subject: SerializeAsAny[BaseModel]

    assert encode(Noted(subject=Charge(cents=5))) == b'{"subject":{"cents":5}}'
