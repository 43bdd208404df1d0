"""msgspec applies structs and attrs classes, and any model if pydantic is not installed."""

import dataclasses
import enum
import sys
from types import SimpleNamespace
from typing import Annotated, Any, ClassVar, NamedTuple, Protocol, TypedDict

import attrs
import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tests.queries import query_models
from tests.queries.query_models import ANN, FAILED, ROW, Private, Refused

site = query_models.site
tables = query_models.tables


class Member(msgspec.Struct):
    id: int
    name: str


class Account(Member):
    secret: str


class Renamed(msgspec.Struct, rename={"name": "fullName"}, tag="member"):
    id: int
    name: str


class Guest(msgspec.Struct, tag="guest"):
    pass


class Page[T](msgspec.Struct):
    items: list[T]


class Team(msgspec.Struct):
    id: int
    members: list[Member] = []


class Note(msgspec.Struct):
    data: Any


@attrs.define
class Attrs:
    id: int
    name: str
    label: ClassVar[type] = type


@dataclasses.dataclass
class Data:
    id: int
    name: str


@dataclasses.dataclass
class DataPage[T]:
    items: list[T]


class Keys(TypedDict):
    id: int
    name: str


class Pair(NamedTuple):
    total: int
    member: Data


class Priced(msgspec.Struct):
    price: float
    owner: Member | None = None

    def __post_init__(self):
        self.price /= 100


class Basket(msgspec.Struct, frozen=True):
    lots: list[Priced]
    note: Any = None

    def __post_init__(self):
        assert self.lots


class CheckedPage[T](msgspec.Struct):
    items: list[T]

    def __post_init__(self):
        assert self.items


class Sparse(msgspec.Struct):
    id: int
    owner: Member | msgspec.UnsetType = msgspec.UNSET
    note: Any | msgspec.UnsetType = msgspec.UNSET


class Camel(msgspec.Struct, rename="camel"):
    user_id: int = 0
    items: dict[str, int] = {}
    note: Any = None


class CamelKeys(TypedDict):
    user_id: int
    camel: Camel


class Outcome[T](msgspec.Struct):
    value: T | Member


type Anything = Any


class Role(enum.Enum):
    OWNER = "owner"


class Interface(Protocol):
    id: int


TAGGED = {"type": "member", "id": 1, "fullName": "Ann"}


@pytest.mark.parametrize(
    ("model", "value", "expected"),
    [
        (list[Member], [ROW, Account(**ROW), Private(**ROW), SimpleNamespace(**ROW)], [ANN] * 4),
        (list[Attrs], [ROW, Private(**ROW), Attrs(**ANN)], [ANN] * 3),
        (Page[Member], Page([ROW, Account(**ROW)]), {"items": [ANN, ANN]}),
        (Team, Team(5, [ROW, Account(**ROW)]), {"id": 5, "members": [ANN, ANN]}),
        (Note, Note([Data(**ANN), Private(**ROW)]), {"data": [ANN, ROW]}),
        (list[Priced], [Priced(1250), {"price": 1250}], [{"price": 12.5, "owner": None}] * 2),
        (Priced, Priced(1250, Account(**ROW)), {"price": 12.5, "owner": ANN}),
        (
            tuple[Basket, Account],
            (Basket([Priced(1250, Account(**ROW))]), ROW),
            [{"lots": [{"price": 12.5, "owner": ANN}], "note": None}, ROW],
        ),
        (CheckedPage[Member], CheckedPage([Account(**ROW)]), FAILED),
        (list[Sparse], [Sparse(1), {"id": 1, "owner": msgspec.UNSET}], [{"id": 1}] * 2),
        (Sparse, Sparse(1, Account(**ROW), 2), {"id": 1, "owner": ANN, "note": 2}),
        (Outcome[int], Outcome(ROW), {"value": ANN}),
        (list[Member], [Member("1", None)], [{"id": 1, "name": None}]),
        (list[Member], [Account(1, None, "private")], [{"id": 1, "name": None}]),
        (list[Attrs], [Attrs(1, None)], [{"id": 1, "name": None}]),
        (Team, Team(None, [Account(**ROW)]), {"id": None, "members": [ANN]}),
        (list[Member], ROW, FAILED),
    ],
)
def test_structs_and_attrs_classes_choose_the_fields(site, model, value, expected):
    assert site.evaluate(model, lambda: value) == expected
    assert site.evaluate(None, lambda: value, response_model=model) == expected


def test_a_struct_with_post_init_is_filtered_as_a_copy(site, tables):
    def load():
        return Basket([Priced(1)], note=tables.load(sa.select(tables.Member)))

    lot = Priced(1250, ROW)
    assert site.evaluate(Priced, lambda: lot) == {"price": 12.5, "owner": ANN}
    assert lot.owner is ROW
    assert site.evaluate(Basket, load) == FAILED


@pytest.mark.parametrize(
    "model",
    [
        Member | Any,
        list[Attrs | Anything],
        list[Member] | Annotated[Any, "text"],
        msgspec.defstruct("Outer", [("inner", Member | Any | None)]),
    ],
)
def test_any_beside_a_struct_is_refused(site, model):
    assert "Any in a union" in site.evaluate(model, lambda: ROW)
    assert "Any in a union" in site.evaluate(None, lambda: ROW, response_model=model)


def test_rows_are_read_without_a_statement(site, tables, caplog):
    teams = sa.select(tables.Team)
    loaded = teams.options(orm.selectinload(tables.Team.members))
    assert site.evaluate(list[Team], lambda: tables.load(loaded)) == [{"id": 5, "members": [ANN]}]
    tables.statements.clear()
    assert site.evaluate(list[Team], lambda: tables.load(teams)) == FAILED
    assert len(tables.statements) == 1
    with orm.Session(tables.engine) as session:
        detached = session.scalars(teams).all()
    assert site.evaluate(list[Team], lambda: detached) == FAILED
    assert ["selectinload" in message for message in caplog.messages] == [True, True]


def test_a_failure_names_the_field_without_its_value(site, caplog):
    model = msgspec.defstruct("Roles", [("roles", dict[str, Role])])
    assert site.evaluate(model, lambda: {"roles": {"private": "private"}}) == FAILED
    assert "$.roles[...] (invalid)" in caplog.text
    assert "private" not in caplog.text


@dataclasses.dataclass
class Serialized:
    secret: str

    @pydantic.field_serializer("secret")
    def hide(self, _):
        return "***"


@dataclasses.dataclass(slots=True)
class Excluded:
    secret: str = pydantic.Field(exclude=True)


type Masked = Annotated[str, pydantic.AfterValidator(lambda _: "***")]


@pytest.mark.parametrize("field", [Serialized, Excluded, list[Masked], pydantic.SecretStr])
def test_a_mask_that_msgspec_would_ignore_is_refused(site, field):
    refusal = site.evaluate(msgspec.defstruct("Outer", [("inner", field)]), dict)
    assert "mixes structs or attrs classes with pydantic" in refusal


CAMEL = {"userId": 1, "items": {}, "note": None}
NAMED = {"user_id": 1}


@pytest.mark.parametrize(
    ("model", "value", "expected"),
    [
        (Renamed, TAGGED | {"secret": "private"}, TAGGED),
        (list[Guest | Renamed], [Renamed(**ANN), Guest()], [TAGGED, {"type": "guest"}]),
        (Guest | Renamed, ROW | {"type": "member"}, TAGGED),
        (list[Camel], [ROW | NAMED, SimpleNamespace(**NAMED), CAMEL, Camel(1)], [CAMEL] * 4),
        (Camel, NAMED | {"items": NAMED, "note": NAMED}, CAMEL | {"items": NAMED, "note": NAMED}),
        (CamelKeys, NAMED | {"camel": Camel(1)}, NAMED | {"camel": CAMEL}),
    ],
)
def test_an_annotation_with_renamed_fields_needs_by_alias(site, model, value, expected):
    assert "response_model_by_alias=True" in site.evaluate(model, lambda: value)
    assert site.evaluate(model, lambda: value, response_model_by_alias=True) == expected
    assert site.evaluate(None, lambda: value, response_model=model) == expected


def test_renamed_fields_cannot_be_sent_by_name(site):
    assert site.evaluate(Member, lambda: ROW, response_model_by_alias=False) == ANN
    assert isinstance(site.evaluate(Renamed, dict, response_model_by_alias=False), Refused)


@pytest.mark.parametrize(
    ("model", "value", "expected"),
    [
        (list[Data], [ROW, SimpleNamespace(**ROW)], [ANN] * 2),
        (list[Keys], [ROW], [ANN]),
        (DataPage[Data], DataPage([ROW]), {"items": [ANN]}),
        (Pair, Pair(1, ROW), [1, ANN]),
        (dict[str, Role], {"ann": Role.OWNER}, {"ann": "owner"}),
    ],
)
def test_models_apply_without_pydantic(site, monkeypatch, model, value, expected):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert site.evaluate(model, lambda: value) == expected
    assert site.evaluate(None, lambda: value, response_model=model) == expected


def test_a_class_without_fields_is_refused_without_pydantic(site, monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    assert "cannot read the fields of Interface" in site.evaluate(list[Interface], lambda: [ROW])
