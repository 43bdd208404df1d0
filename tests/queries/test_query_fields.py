"""A query's return annotation and decorators determine which fields viewers see."""

import dataclasses
import functools
import inspect
from collections.abc import Mapping
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NamedTuple, Optional, TypedDict, TypeVar

import msgspec
import pydantic
import pytest
import sqlalchemy as sa
from sqlalchemy import orm

from tests.queries import query_models
from tests.queries.query_models import ANN, ROW, Private, Public, PublicTeam, drop, hide_secret
from tidegate import Live
from tidegate.errors import ConfigError

site = query_models.site
tables = query_models.tables

T = TypeVar("T")


@dataclasses.dataclass
class Plain:
    id: int
    name: str


@dataclasses.dataclass
class PrivatePlain(Plain):
    secret: str


class Struct(msgspec.Struct):
    id: int
    name: str
    secret: str


class Node(pydantic.BaseModel):
    id: int
    children: list[Node] = []


@dataclasses.dataclass
class Box(Generic[T]):
    item: T
    unknown: Missing = None  # noqa: F821


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


class Keys(TypedDict):
    member: Public


class StructKeys(msgspec.Struct):  # pydantic cannot choose in a union that has this class
    member: Public


class Pair(NamedTuple):
    total: int
    member: Public


class Cat(pydantic.BaseModel):
    kind: Literal["cat"]
    lives: int = 9


class Dog(pydantic.BaseModel):
    kind: Literal["dog"]
    bark: str = ""


class Renamed(pydantic.BaseModel):
    id: str = pydantic.Field(serialization_alias="key")
    name: str = pydantic.Field(exclude=True)
    absent: int = 7


class Camel(Private):
    model_config = pydantic.ConfigDict(serialize_by_alias=True)
    name: str = pydantic.Field(serialization_alias="fullName")


class Money(pydantic.BaseModel):
    cents: int

    @pydantic.model_serializer
    def write(self):
        return {"amount": self.cents / 100}


class Members(list[Public]):
    pass


class Sparse(msgspec.Struct, omit_defaults=True):
    tags: tuple = ()
    names: set = set()


class Open(Public, extra="allow"):
    pass


class OpenWithExclusion(Public, extra="allow"):
    secret: str = pydantic.Field(exclude=True)


class Circular(pydantic.BaseModel):
    id: int
    team: Circular | None = None
    members: list[Circular] = []


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Public, ROW, ANN),
        (Plain, Private(**ROW), ANN),
        (Public, PrivatePlain(**ROW), ANN),
        (Public, Struct(**ROW), ANN),
        (Public, SimpleNamespace(**ROW), ANN),
        (Optional[Public], None, None),  # noqa: UP045
        ("Sequence[Public] | None", (ROW,), [ANN]),
        ("Iterable['Public']", [ROW], [ANN]),
        (Annotated[list[Annotated[Plain, 1]], "text"], [ROW], [ANN]),
        (Mapping[str, tuple[Public, ...]], {"id": [ROW]}, {"id": [ANN]}),
        (tuple[dict, Public], (ROW, ROW), [ROW, ANN]),
        (list[Public | Private], [Public(**ANN), Private(**ROW)], [ANN, ROW]),
        (Public | dict[str, str], {"error": "none"}, {"error": "none"}),
        (Cat | Dog, {"kind": "dog", "lives": 1}, {"kind": "dog"}),
        (Node, {"id": 1, "children": [ROW]}, {"id": 1, "children": [{"id": 1}]}),
        (Box[Public], Box(Private(**ROW), ROW), {"item": ANN, "unknown": ROW}),
        (Page[Public], Page[Any](items=[Private(**ROW)]), {"items": [ANN]}),
        (pydantic.RootModel[list[Public]], pydantic.RootModel([Private(**ROW)]), [ANN]),
        (Keys, {"member": ROW, "other": 1}, {"member": ANN}),
        (Pair, Pair(1, ROW), [1, ANN]),
        (Renamed, ROW, {"id": 1}),
        (Public, Camel(**ROW), {"id": 1, "fullName": "Ann"}),
        (Open, ROW, ROW),
        (Open, Private(**ROW), ANN),
        (OpenWithExclusion, ROW | {"other": 1}, ANN | {"other": 1}),
        (list[Public], ROW, ANN),
        (list[Public], {"data": [ROW]}, {"data": [ANN]}),
        (Public, [ROW], [ANN]),
        (Public, "text", "text"),
        (Money, Money(cents=50), {"amount": 0.5}),
        (Members, [ROW], [ANN]),
        ("QuerySet[Public]", [ROW], [ANN]),
        ("Public | Missing", {"error": "none"}, {"error": "none"}),
        (Cat | Struct, Struct(**ROW), ROW),
        (Public | StructKeys, ROW | {"member": ROW}, ANN),
        (list[Public], {"id": 1, "secret": "private"}, {"id": 1}),
        (list[Public], msgspec.Raw(msgspec.json.encode([ROW])), [ANN]),
        (None, Sparse(), {}),
        ("list[Missing]", [ROW], [ROW]),
        ("not an expression", [Private(**ROW)], [ROW]),
        (None, [PrivatePlain(**ROW), Struct(**ROW)], [ROW, ROW]),
    ],
)
def test_an_annotation_only_removes_fields(site, annotation, value, expected):
    assert site.evaluate(annotation, lambda: value) == expected


@pytest.mark.parametrize(
    ("annotation", "value", "warning"),
    [("list[Missing]", [ROW], "Missing in its"), (list[Public], [[1, "Ann"]], "without names")],
)
def test_an_annotation_that_cannot_filter_is_logged(site, caplog, annotation, value, warning):
    assert site.evaluate(annotation, lambda: value) == value
    assert [warning in message for message in caplog.messages] == [True]


def test_rows_send_only_named_and_loaded_attributes(site, tables, caplog):
    def evaluate(annotation, statement):
        return site.evaluate(annotation, lambda: tables.load(statement))

    teams, members = sa.select(tables.Team), sa.select(tables.Member)
    loaded = teams.options(orm.selectinload(tables.Team.members).joinedload(tables.Member.team))
    assert evaluate(list[Public], members) == [ANN]
    assert evaluate(list[Node], loaded) == [{"id": 5}]
    assert evaluate(list[PublicTeam], loaded) == [{"id": 5, "members": [ANN]}]
    assert evaluate(list[Circular], loaded) == [
        {"id": 5, "members": [{"id": 1, "team": {"id": 5}}]}
    ]
    assert not caplog.messages
    tables.statements.clear()
    sized = dataclasses.make_dataclass("Sized", ["id", "name", "team_size"])
    assert evaluate(list[PublicTeam], teams) == [{"id": 5}]
    assert evaluate(list[sized], members.options(orm.defer(tables.Member.name))) == [{"id": 1}]
    assert len(tables.statements) == 2
    assert "leaves out Team.members, because it is not loaded" in caplog.text


def test_a_computed_field_of_a_plain_model_may_query(site, tables):
    class Total(pydantic.BaseModel):
        @pydantic.computed_field
        def count(self) -> int:
            return len(tables.load(sa.select(tables.Member)))

    assert site.evaluate(Total, Total) == {"count": 1}


def test_selected_columns_are_filtered(site, tables):
    with tables.engine.connect() as connection:
        rows = connection.execute(sa.select(tables.Member)).all()
    assert site.evaluate(list[Public], lambda: [row._mapping for row in rows]) == [ANN]
    assert site.evaluate(list[Public], lambda: rows) == [[1, "Ann", None, None]]


def test_without_an_annotation_rows_send_their_columns_with_one_warning(site, tables, caplog):
    statement = sa.select(tables.Member).options(orm.joinedload(tables.Member.team))
    result = site.evaluate(None, lambda: {"members": tables.load(statement) * 2})
    if tables.kind == "plain":
        assert (result, "return annotation" in caplog.text) == ("query_failed", True)
    else:
        assert result == {"members": [ROW | {"team_id": 5}] * 2}
        (warning,) = caplog.messages
        assert "columns of Member" in warning
        assert all(name in warning for name in ROW)


def test_each_decorator_above_a_query_applies(site):
    query = Live.query("user:{key}")(lambda key: ROW)
    public = drop("secret")(query)

    @functools.wraps(public)
    async def awaited(key):
        return [public(key)]

    assert inspect.isfunction(query)
    assert site.send(drop("name")(public).bind(1)) == {"id": 1}
    assert site.send(functools.cache(public).bind(1)) == ANN
    assert site.send(awaited.bind(1)) == [ANN]
    assert site.send(public.bind(1)) == ANN
    assert site.send(query.bind(1)) == ROW


@hide_secret
@Live.query("user:{key}")
def read_behind_proxy(key):
    return ROW


def test_an_object_proxy_above_a_query_applies(site):
    @hide_secret
    @drop("name")
    @Live.query("user:{key}")
    def read(key):
        return ROW

    def route():
        return read.bind(1)

    assert site.send(read_behind_proxy.bind(1)) == ANN
    assert site.send(route()) == {"id": 1}


def test_a_decorator_can_supply_an_argument(site):
    query = Live.query("user:{key}")(lambda session, key: [session, key])
    assert site.send(functools.wraps(query)(lambda key: query("session", key)).bind(1)) == [
        "session",
        1,
    ]


def test_a_cache_above_a_query_does_not_freeze_it(site):
    values = ["old"]
    cached = functools.cache(Live.query("user:{key}")(lambda key: values[-1]))
    assert cached(1) == "old"
    values.append("new")
    assert site.send(cached.bind(1)) == "new"


def test_a_decorator_can_add_a_keyword(site):
    query = Live.query("user:{key}")(lambda key, session: [key, session])
    wrapper = functools.wraps(query)(lambda *args: query(*args, session="session"))
    assert site.send(wrapper.bind(1)) == [1, "session"]


def test_an_async_functions_annotation_applies(site):
    async def read() -> list[Public]:
        return [ROW]

    assert site.send(Live.query("news")(read).bind()) == [ANN]


def test_a_decorator_that_cannot_apply_is_refused():
    query = Live.query("user:{key}")(lambda key: ROW)
    view = functools.wraps(query)(lambda request, *args: query(*args))
    with pytest.raises(ConfigError, match="needs a request"):
        view.bind(1)

    def copy(key):
        return query(key)

    vars(copy).update(vars(query))
    with pytest.raises(ConfigError, match="below @query"):
        copy.bind(1)
