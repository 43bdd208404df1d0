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
        (Renamed, TAGGED | {"secret": "private"}, TAGGED),
        (list[Guest | Renamed], [Renamed(**ANN), Guest()], [TAGGED, {"type": "guest"}]),
        (Page[Member], Page([ROW, Account(**ROW)]), {"items": [ANN, ANN]}),
        (Team, Team(5, [ROW, Account(**ROW)]), {"id": 5, "members": [ANN, ANN]}),
        (Note, Note([Data(**ANN), Private(**ROW)]), {"data": [ANN, ROW]}),
        (list[Priced], [Priced(1250), {"price": 1250}], [{"price": 12.5, "owner": None}] * 2),
        (Priced, Priced(1250, Account(**ROW)), FAILED),
        (list[Member], ROW, FAILED),
    ],
)
def test_structs_and_attrs_classes_choose_the_fields(site, model, value, expected):
    assert site.evaluate(model, lambda: value) == expected
    assert site.evaluate(None, lambda: value, response_model=model) == expected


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
