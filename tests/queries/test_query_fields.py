"""A query's return annotation and decorators determine which fields viewers see."""

import dataclasses
import enum
import functools
import inspect
from collections import OrderedDict, deque
from collections.abc import Awaitable, Collection, Iterable, Iterator, Mapping, Sequence
from decimal import Decimal
from types import SimpleNamespace
from typing import (
    Annotated,
    Any,
    Generic,
    Literal,
    NamedTuple,
    NewType,
    Protocol,
    TypedDict,
    TypeVar,
)

import attrs
import flask_sqlalchemy
import markupsafe
import msgspec
import numpy as np
import pydantic
import pydantic.v1
import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from tests.queries import query_models
from tests.queries.query_models import (
    ANN,
    FAILED,
    ROW,
    Private,
    Public,
    PublicTeam,
    Refused,
    drop,
    hide_secret,
)
from tidegate import Live, bind, event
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


@dataclasses.dataclass
class Unresolved:
    friends: list[Missing]  # noqa: F821


class Page(pydantic.BaseModel, Generic[T]):
    items: list[T]


class Keys(TypedDict):
    member: Public


class StructKeys(msgspec.Struct):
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


class PublicKeys(TypedDict):
    id: int
    name: str


class OpenHolder(pydantic.BaseModel, extra="allow"):
    member: PublicKeys


class Interface(Protocol):
    id: int


class Old(pydantic.v1.BaseModel):
    id: int


@dataclasses.dataclass
class Team:
    members: list[Public]


class Bounded[ItemT: Public](pydantic.BaseModel):
    item: ItemT


class DuckTyped(pydantic.BaseModel):
    member: pydantic.SerializeAsAny[Public]


class Polymorphic(Public, polymorphic_serialization=True):
    pass


class PrivatePolymorphic(Polymorphic):
    secret: str


class Holder(pydantic.BaseModel):
    member: Public | None = None
    members: list[Public] = []
    keys: PublicKeys | None = None


class Named(pydantic.BaseModel):
    type: str
    default: Public
    metadata: Public


def assign(instance, **values):
    return instance.model_copy(update=values)


type PublicList = list[Public]
type Listing[ItemT] = list[ItemT]
type Json = dict[str, Json] | list[Json] | str | int
MemberId = NewType("MemberId", int)
PublicOne = NewType("PublicOne", Public)
NAMED = {"type": "a", "default": ROW, "metadata": ROW}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Public, ROW, ANN),
        (Plain, Private(**ROW), ANN),
        (Plain, PrivatePlain(**ROW), ANN),
        (PublicKeys, SimpleNamespace(**ROW), ANN),
        (Public, PrivatePlain(**ROW), ANN),
        (Public, Struct(**ROW), ANN),
        (Public, SimpleNamespace(**ROW), ANN),
        (Public, Camel(**ROW), ANN),
        (Public | None, None, None),
        (Sequence[Public] | None, (Private(**ROW),), [ANN]),
        (Iterable[Public], [ROW, Private(**ROW)], [ANN, ANN]),
        (Collection[Public], [ROW, Private(**ROW)], [ANN, ANN]),
        (dict[str, Iterator[Public] | None], {"all": [ROW]}, {"all": [ANN]}),
        (list | Public, Private(**ROW), ANN),
        (list[pydantic.SkipValidation[Public]], [Private(**ROW)], [ANN]),
        (Awaitable[Public], ROW, ANN),
        (PublicList, [ROW], [ANN]),
        (Listing[Public], [ROW], [ANN]),
        (PublicOne, ROW, ANN),
        (Annotated[list[Annotated[Plain, 1]], "text"], [ROW], [ANN]),
        (Mapping[str, tuple[Public, ...]], {"id": [ROW]}, {"id": [ANN]}),
        (OrderedDict[str, deque[Public]], {"id": [Private(**ROW)]}, {"id": [ANN]}),
        (tuple[dict, Public], (ROW, ROW), [ROW, ANN]),
        (list[Public | Private], [Public(**ANN), Private(**ROW)], [ANN, ROW]),
        (Public | Cat, Private(**ROW), ANN),
        (Public | dict[str, str], {"error": "none"}, {"error": "none"}),
        (Public | dict[str, Any], ROW, ANN),
        (Public | dict[str, Any], {"id": "hook"}, {"id": "hook"}),
        (list[pydantic.SkipValidation[Public]], [ROW], [ANN]),
        (Public | dict[str, Any], Public(**ANN), ANN),
        (Cat | Dog, {"kind": "dog", "lives": 1}, {"kind": "dog", "bark": ""}),
        (Node, {"id": 1, "children": [ROW]}, {"id": 1, "children": [{"id": 1, "children": []}]}),
        (Box[Public], Box(ROW), {"item": ANN}),
        (Team, Team([ROW, Private(**ROW)]), {"members": [ANN, ANN]}),
        (Page[Public], Page[Any](items=[Private(**ROW)]), {"items": [ANN]}),
        (pydantic.RootModel[list[Public]], [Private(**ROW)], [ANN]),
        (Keys, {"member": ROW, "other": 1}, {"member": ANN}),
        (Pair, Pair(1, ROW), [1, ANN]),
        (Pair, Pair(1, Private(**ROW)), [1, ANN]),
        (Open, ROW, ROW),
        (Open, Private(**ROW), ANN),
        (OpenWithExclusion, ROW | {"other": 1}, ANN | {"other": 1}),
        (OpenHolder, {"member": ANN, "other": 1}, {"member": ANN, "other": 1}),
        (Money, Money(cents=50), {"amount": 0.5}),
        (DuckTyped, {"member": ROW}, {"member": ANN}),
        (Bounded, {"item": ROW}, {"item": ANN}),
        (Named, NAMED, {"type": "a", "default": ANN, "metadata": ANN}),
        (
            Holder,
            assign(Holder(), member=Private(**ROW), keys=ANN),
            {"member": ANN, "members": [], "keys": ANN},
        ),
    ],
)
def test_an_annotation_chooses_the_fields(site, annotation, value, expected):
    assert site.evaluate(annotation, lambda: value) == expected


@pytest.mark.parametrize(
    ("annotation", "value", "logged"),
    [
        (list[Public], ROW, "list_type"),
        (list[Public], {"data": [ROW]}, "list_type"),
        (Public, [ROW], "change its return annotation to list[Public]"),
        (list[Public], [[1, "Ann", "private"]], "does not fit"),
        (list[Public], msgspec.Raw(msgspec.json.encode([ROW])), "does not fit"),
        (dict[str, Any] | Public, ROW, "would be sent whole"),
        (dict[str, Any] | PublicKeys, ROW | {"id": None}, "would be sent whole"),
        (dict | pydantic.create_model("User", id=int, bio=str | None), ROW, "would be sent whole"),
        (list[dict] | list[Public], [ROW], "would be sent whole"),
        (list[Any | Public], [Private(**ROW)], "would be sent whole"),
        (Any | Public, Private(**ROW), "would be sent whole"),
        (Any | Public, PrivatePlain(**ROW), "would be sent whole"),
        (DuckTyped, {"member": Private(**ROW)}, "would be sent whole"),
        (Bounded, {"item": Private(**ROW)}, "would be sent whole"),
        (Polymorphic, PrivatePolymorphic(**ROW), "would be sent whole"),
        (OpenHolder, {"member": ROW}, "in place of PublicKeys"),
        (
            Holder,
            assign(Holder(), member=ROW | {"id": None}),
            "unvalidated dict in place of Public",
        ),
        (Holder, assign(Holder(), member=[ROW]), "unvalidated list in place of Public"),
        (Holder, assign(Holder(), member=PrivatePlain(**ROW)), "unvalidated PrivatePlain"),
        (Holder, assign(Holder(), members=iter([ROW])), "list()"),
        (Holder, assign(Holder(), members=(row for row in [ROW])), "list()"),
        (Holder, assign(Holder(), keys=ROW), "unvalidated dict"),
        (Public | Cat, assign(Private(**ROW), id="1"), "In a union"),
        (None, [assign(Holder(), member={"secret": "private"})], "unvalidated dict"),
        (None, (row for row in [ROW]), "list() on it"),
        (None, SimpleNamespace(**ROW), "cannot contain a SimpleNamespace"),
    ],
)
def test_a_result_that_would_not_be_filtered_fails(site, caplog, annotation, value, logged):
    assert site.evaluate(annotation, lambda: value) == FAILED
    assert logged in caplog.text
    assert "private" not in caplog.text


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ({"member": ROW}, {"member": ANN}),
        ({"members": [ROW]}, {"members": [ANN]}),
        ({"members": (Private(**ROW),)}, {"members": [ANN]}),
    ],
)
def test_an_assigned_value_gets_the_declared_fields(site, values, expected):
    holder = assign(Holder(), **values)
    expected = Holder().model_dump() | expected
    assert site.evaluate(Holder, lambda: holder) == expected
    assert site.evaluate(None, lambda: holder, response_model=Holder) == expected
    assert site.evaluate(None, lambda: [holder]) == [expected]


class Message(pydantic.BaseModel):
    content: str | Iterable[Public]


def test_an_iterable_in_a_union_keeps_its_items(site):
    messages = [{"content": "Hi"}, {"content": [ROW, Private(**ROW)]}]
    expected = [{"content": "Hi"}, {"content": [ANN, ANN]}]
    assert site.evaluate(list[Message], lambda: messages) == expected
    assert site.evaluate(None, lambda: messages, response_model=list[Message]) == expected
    for annotation in list[Message], None:
        assert site.evaluate(annotation, lambda: [Message(**m) for m in messages]) == expected
    used = Message(content=[ANN])
    list(used.content)
    assert site.evaluate(Message, lambda: used) == FAILED


class Role(enum.Enum):
    OWNER = "owner"


@dataclasses.dataclass
class Profile:
    bio: str = ""
    role: Role = Role.OWNER
    former_role: Role = Role.OWNER
    tags: list[str] = ()
    manager: Plain = None


@dataclasses.dataclass
class Masked:
    token: pydantic.SecretStr = None
    initial: Annotated[str, pydantic.AfterValidator(lambda name: name[0])] = None


@pytest.mark.parametrize(
    "values",
    [{"bio": None}, {"bio": 5}, {"role": None}, {"role": "guest"}, {"tags": ["a", None]}],
)
def test_a_dataclass_keeps_a_harmless_value_of_another_type(site, values):
    defaults = {"bio": "", "role": "owner", "former_role": "owner", "tags": [], "manager": None}
    assert site.evaluate(Profile, lambda: Profile(**values)) == defaults | values


def test_a_null_does_not_disclose_the_subclass_of_a_unions_member(site):
    member = PrivatePlain(1, None, "private")
    assert site.evaluate(Plain | Cat, lambda: member) == {"id": 1, "name": None}


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Profile, Profile(bio=ROW)),
        (Profile, Profile(manager=str(ROW))),
        (Masked, Masked(token=1234)),
        (Masked, Masked(initial=1234)),
        (Plain | Cat, PrivatePlain(1, 5, "private")),
    ],
)
def test_a_value_of_another_type_fails_where_it_could_disclose(site, annotation, value):
    assert site.evaluate(annotation, lambda: value) == FAILED


@event("query.member_joined")
@dataclasses.dataclass
class Joined:
    member: Plain
    score: float = 0


@event("query.member_left")
@pydantic.dataclasses.dataclass
class Left:
    name: Annotated[str, pydantic.PlainSerializer(lambda name: name[0])]


@pytest.mark.parametrize(
    ("wrap", "key"),
    [(lambda joined: [joined], 0), (Box, "item"), (lambda joined: Struct(joined, "", ""), "id")],
)
def test_an_event_sends_only_its_declared_fields(site, wrap, key):
    for published, expected in (
        (Joined(PrivatePlain(**ROW)), {"member": ANN, "score": 0}),
        (Joined(ROW), {"member": ANN, "score": 0}),
        (Joined(Plain(**ANN), float("nan")), {"member": ANN, "score": None}),
        (Left("Ann"), {"name": "A"}),
    ):
        assert site.evaluate(None, functools.partial(wrap, published))[key] == expected


@pytest.mark.filterwarnings("ignore:Mixing V1 models")
def test_a_model_of_pydantic_1_sends_nothing_unfiltered(site):
    assert "private" not in str(site.evaluate(Old, lambda: ROW))


@pytest.mark.parametrize(
    ("annotation", "problem"),
    [
        ("list[Missing]", "'Missing' is not defined. Define or import"),
        ("Public | Missing", "cannot be resolved"),
        ("not an expression", "cannot be resolved"),
        (list[Unresolved], "'Missing' is not defined. Define or import"),
        (list[Interface], "annotate that as a dict or list"),
        (Members, "cannot be used"),
        (Cat | Struct, "mixes structs"),
        (StructKeys, "mixes structs"),
        (Renamed, "response_model_by_alias=False"),
        (Page[Camel], "response_model_by_alias=False"),
    ],
)
def test_an_unusable_annotation_is_refused_by_bind(site, annotation, problem):
    refusal = site.evaluate(annotation, lambda: ROW)
    assert isinstance(refusal, Refused)
    assert problem in refusal
    assert site.evaluate(annotation, lambda: ROW, response_model=Public) == ANN


def test_an_annotation_with_aliases_sends_the_chosen_keys(site):
    for by_alias, key in (True, "fullName"), (False, "name"):
        sent = site.evaluate(Camel, lambda: ROW, response_model_by_alias=by_alias)
        assert [*sent] == ["id", key, "secret"]


class Visible(dict):
    def items(self):
        return [(key, value) for key, value in super().items() if key != "secret"]


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (None, Sparse(), {}),
        (None, [PrivatePlain(**ROW), Struct(**ROW), Private(**ROW)], [ROW] * 3),
        (None, Visible(ROW), ANN),
        (None, np.array([1]), [1]),
        (int, "1", "1"),
        (Iterator[dict], [ROW], [ROW]),
        (dict[str, Any], {"total": Plain(**ANN)}, {"total": ANN}),
        (Sequence[sa.RowMapping] | None, [ROW], [ROW]),
        (Json, {"price": Decimal(1)}, {"price": "1"}),
        (list[MemberId | Literal["all"]], ["1"], ["1"]),
        (markupsafe.Markup, markupsafe.Markup("<p>"), "<p>"),
    ],
)
def test_plain_data_is_sent_as_it_is(site, annotation, value, expected):
    assert site.evaluate(annotation, lambda: value) == expected


class Untyped(pydantic.BaseModel, extra="allow"):
    members: list[Public] = []
    anything: Any = None
    mapping: dict = {}
    items: Iterable[object] | None = None
    hidden: Any = pydantic.Field(None, exclude=True)

    @pydantic.computed_field
    def shown(self) -> Any:
        return self.hidden if self.anything == "show" else None


class UntypedStruct(msgspec.Struct):
    anything: Any


@attrs.define
class UntypedAttrs:
    anything: Any


ROW_PLACES = {
    "whole": (None, lambda row: row),
    "dict": (dict[str, Any], lambda row: {"a": [{"b": (row,)}]}),
    "dict subclass": (None, lambda row: OrderedDict(a=Visible(b=row))),
    "dataclass": (None, Box),
    "typed dataclass": (Box[Any], Box),
    "struct": (None, UntypedStruct),
    "typed struct": (UntypedStruct, lambda row: UntypedStruct([row])),
    "attrs": (None, UntypedAttrs),
    "typed attrs": (UntypedAttrs, lambda row: {"anything": Box(row)}),
    "named tuple": (None, lambda row: Pair(1, row)),
    "array": (None, lambda row: np.array([None, {"a": row}])),
    "instance": (None, lambda row: Untyped(anything=row)),
    "any field": (Untyped, lambda row: {"members": [row], "anything": [row]}),
    "dict field": (Untyped, lambda row: {"mapping": {"a": Box(row)}}),
    "iterable field": (Untyped, lambda row: {"items": iter([row])}),
    "generator": (Untyped, lambda row: Untyped(anything=(item for item in [row]))),
    "extra": (Untyped, lambda row: {"other": row}),
    "computed field": (Untyped, lambda row: {"anything": "show", "hidden": row}),
    "bare generic": (Page, lambda row: {"items": [row]}),
}


@pytest.mark.parametrize("name", ROW_PLACES)
def test_a_row_that_no_model_names_fails_the_query(site, tables, caplog, name):
    annotation, place = ROW_PLACES[name]

    def load():
        return place(*tables.load(sa.select(tables.Member)))

    assert site.evaluate(annotation, load) == FAILED
    assert "list()" in caplog.text or "response_model=list[PublicMember]" in caplog.text
    if annotation is not None:
        assert site.evaluate(None, load, response_model=annotation) == FAILED
    assert "private" not in caplog.text
    if name != "generator":
        assert "Ann" in str(site.evaluate(annotation, lambda: place(ANN)))


class Triple(NamedTuple):
    first: Any
    second: Any
    third: Any


@pytest.mark.parametrize(
    "field",
    [
        *(dict | list, list[Any], list[tuple[str, Any]], tuple, tuple[Any, ...], Triple),
        *(set, frozenset, deque, Sequence, Sequence[Any], Iterable, Iterable[Any]),
        *(OrderedDict, frozendict, Mapping),
    ],
)
def test_an_instance_is_not_read_as_a_collection_of_its_fields(site, caplog, field):
    envelope = pydantic.create_model("Envelope", data=field)
    instance = OpenWithExclusion(**ROW)
    assert site.evaluate(envelope, lambda: {"data": instance}) == FAILED
    assert site.evaluate(None, lambda: {"data": instance}, response_model=envelope) == FAILED
    assert "private" not in caplog.text
    unvalidated = envelope.model_construct(data=instance)
    assert "private" not in str(site.evaluate(envelope, lambda: unvalidated))


def test_a_row_is_not_read_as_a_collection_of_its_columns(site, tables, caplog):
    def load():
        return {"data": tables.load(sa.select(tables.Member))[0]}

    if tables.kind != "sqlmodel":  # applications define this for ``dict(row)``
        tables.Member.__iter__ = lambda row: iter([("secret", row.secret)])
    assert site.evaluate(pydantic.create_model("Envelope", data=dict | list), load) == FAILED
    assert "a Member is not a collection, so name a model" in caplog.text


def test_a_model_that_defines_its_own_iteration_is_a_collection(site):
    class Roster(pydantic.RootModel[list[Private]]):
        def __iter__(self):
            return iter(self.root)

    assert site.evaluate(list[Public], lambda: Roster([ROW])) == [ANN]


def test_a_flask_sqlalchemy_dataclass_is_refused_with_its_remedy(site):
    @dataclasses.dataclass
    class User(flask_sqlalchemy.SQLAlchemy().Model):
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)  # noqa: RUF009

    for annotation in list[User], dataclasses.make_dataclass("Users", [("items", list[User])]):
        refusal = site.evaluate(annotation, list)
        assert "User is an ORM model, so declare a model with its public fields" in refusal


def test_a_row_in_an_excluded_field_is_harmless(site, tables):
    sent = site.evaluate(Untyped, lambda: {"hidden": tables.load(sa.select(tables.Member))})
    assert sent["shown"] is None


def test_a_serializer_may_reduce_a_row_to_a_scalar(site, tables):
    def load():
        return {"owner": tables.load(sa.select(tables.Member))[0]}

    def declare(serializer):
        return pydantic.create_model("Note", owner=Annotated[Any, serializer])

    by_name = pydantic.PlainSerializer(lambda row: row.name, return_type=str)
    assert site.evaluate(declare(by_name), load) == {"owner": "Ann"}
    assert site.evaluate(declare(pydantic.PlainSerializer(lambda row: row)), load) == FAILED


@pytest.mark.parametrize("tables", ["sqlmodel"], indirect=True)
def test_a_table_in_an_annotation_chooses_no_columns(site, tables):
    def load():
        return tables.load(sa.select(tables.Member))

    member = tables.Member
    for annotation in member, list[member], dict[str, member | None]:
        assert "names the table Member" in site.evaluate(annotation, load)
    assert site.evaluate(list[member], load, response_model=list[Public]) == [ANN]


@pytest.mark.parametrize("tables", ["sqlmodel"], indirect=True)
def test_only_a_response_model_sends_a_whole_table(site, tables):
    def load():
        return {"items": tables.load(sa.select(tables.Member))}

    class PublicMember(sqlmodel.SQLModel):
        id: int
        name: str

    page = pydantic.create_model("Page", items=list[tables.Member])
    assert "names the table Member" in site.evaluate(page, load)
    assert site.evaluate(None, load, response_model=page) == {"items": [ROW | {"team_id": 5}]}
    assert site.evaluate(dict[str, list[PublicMember]], load) == {"items": [ANN]}


def test_a_mapped_as_dataclass_annotation_chooses_no_columns(site):
    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class Key(Base):
        __tablename__ = "key"
        secret: orm.Mapped[str] = orm.mapped_column(primary_key=True)

    assert isinstance(site.evaluate(Key, lambda: Key("private")), Refused)


def test_a_strict_json_field_reads_its_text_as_json(site):
    class Shape(pydantic.BaseModel, strict=True):
        corner: pydantic.Json[tuple[int, int]]
        tags: pydantic.Json[set[str]]

    def load():
        return {"corner": "[1, 2]", "tags": '["a"]'}

    expected = {"corner": [1, 2], "tags": ["a"]}
    assert site.evaluate(None, load, response_model=Shape) == expected
    assert site.evaluate(Shape, load) == expected


def test_a_mapped_dataclass_does_not_choose_its_relationships(site):
    @dataclasses.dataclass
    class Key:
        secret: str

    @dataclasses.dataclass
    class Owner:
        id: int
        keys: list[Key]

    registry = orm.registry()
    owners = sa.Table("owners", registry.metadata, sa.Column("id", sa.Integer, primary_key=True))
    secret = sa.Column("secret", sa.Text, primary_key=True)
    keys = sa.Table(
        "keys", registry.metadata, secret, sa.Column("owner", sa.ForeignKey(owners.c.id))
    )
    registry.map_imperatively(Key, keys)
    registry.map_imperatively(Owner, owners, properties={"keys": orm.relationship(Key)})
    assert site.evaluate(Key, lambda: Key("chosen")) == {"secret": "chosen"}
    assert "names a mapped dataclass" in site.evaluate(Owner, lambda: Owner(1, [Key("private")]))


def test_a_base_class_names_its_table_only_in_its_own_field(site, caplog):
    class Base(sqlmodel.SQLModel, registry=orm.registry()):
        id: int = sqlmodel.Field(primary_key=True)
        name: str

    class Member(Base, table=True):
        secret: str

    class Report(pydantic.BaseModel):
        owner: Base
        note: Any = None

    row = Member(**ROW)
    for annotation in Report, None:
        assert site.evaluate(annotation, lambda: Report(owner=row)) == {"owner": ANN, "note": None}
        assert site.evaluate(annotation, lambda: Report(owner=row, note=row)) == FAILED
    assert site.evaluate(None, lambda: [row], response_model=list[Base | Any]) == FAILED
    assert site.evaluate(None, lambda: [row], response_model=list[Member]) == [ROW]
    assert site.evaluate(Base | Cat, lambda: row) == ANN
    del vars(row)["name"]  # as for a deferred column
    assert site.evaluate(Base | Cat, lambda: row) == FAILED
    assert "private" not in caplog.text


def test_rows_send_only_named_attributes_and_load_nothing(site, tables, caplog):
    def evaluate(annotation, statement):
        return site.evaluate(annotation, lambda: tables.load(statement))

    teams, members = sa.select(tables.Team), sa.select(tables.Member)
    loaded = teams.options(orm.selectinload(tables.Team.members))
    for model in Public, Plain, PublicKeys:
        assert evaluate(list[model], members) == [ANN]
    assert evaluate(list[PublicTeam], loaded) == [{"id": 5, "members": [ANN]}]
    assert not caplog.messages
    untyped = pydantic.create_model("Untyped", id=int, members=list)
    assert evaluate(list[untyped], loaded) == FAILED
    assert "private" not in str(evaluate(list[tables.Team], loaded))
    tables.statements.clear()
    assert evaluate(list[PublicTeam], teams) == FAILED
    assert evaluate(list[Plain], members.options(orm.defer(tables.Member.name))) == FAILED
    assert len(tables.statements) == 2


def test_selected_columns_are_filtered(site, tables):
    with tables.engine.connect() as connection:
        rows = connection.execute(sa.select(tables.Member)).all()
    mappings = [row._mapping for row in rows]
    for model in Public, Plain, PublicKeys:
        assert site.evaluate(list[model], lambda: mappings) == [ANN]
        assert site.evaluate(list[model], lambda: rows) == [ANN]
    sent = site.evaluate(Untyped, lambda: {"anything": [*mappings, *rows]})
    assert sent["anything"] == [ROW | {"team_id": 5}, [*ROW.values(), 5]]


def test_a_result_row_that_contains_an_entity_fails_the_query(site, tables):
    with orm.Session(tables.engine) as session:
        rows = session.execute(sa.select(tables.Member, tables.Member.id)).all()
    for result in rows, [row._mapping for row in rows]:
        assert site.evaluate(None, result.copy) == FAILED
        assert site.evaluate(Untyped, {"anything": result}.copy) == FAILED


def test_a_dataclass_instance_is_validated_but_not_initialized_again(site):
    @dataclasses.dataclass
    class Lot:
        price: float
        owner: Public
        token: pydantic.SecretStr

        def __post_init__(self):
            self.price /= 100

    given = {"price": 1250, "owner": ROW, "token": "private"}
    lot = Lot(**given)
    expected = {"price": 12.5, "owner": ANN, "token": "**********"}
    assert site.evaluate(list[Lot], lambda: [lot, given]) == [expected] * 2
    assert lot.owner is ROW


def test_each_decorator_above_a_query_applies(site):
    query = Live.query("user:{key}")(lambda key: ROW)
    public = drop("secret")(query)

    @functools.wraps(public)
    async def awaited(key):
        return [public(key)]

    assert inspect.isfunction(query)
    assert site.send(bind(drop("name")(public), 1)) == {"id": 1}
    assert site.send(bind(functools.cache(public), 1)) == ANN
    assert site.send(bind(awaited, 1)) == [ANN]
    assert site.send(bind(public, 1)) == ANN
    assert site.send(bind(query, 1)) == ROW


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
        return bind(read, 1)

    assert site.send(bind(read_behind_proxy, 1)) == ANN
    assert site.send(route()) == {"id": 1}


def test_a_decorator_can_supply_an_argument(site):
    query = Live.query("user:{key}")(lambda session, key: [session, key])
    assert site.send(bind(functools.wraps(query)(lambda key: query("session", key)), 1)) == [
        "session",
        1,
    ]


def test_a_cache_above_a_query_does_not_freeze_it(site):
    values = ["old"]
    cached = functools.cache(Live.query("user:{key}")(lambda key: values[-1]))
    assert cached(1) == "old"
    values.append("new")
    assert site.send(bind(cached, 1)) == "new"


def test_a_decorator_can_add_a_keyword(site):
    query = Live.query("user:{key}")(lambda key, session: [key, session])
    wrapper = functools.wraps(query)(lambda *args: query(*args, session="session"))
    assert site.send(bind(wrapper, 1)) == [1, "session"]


def test_an_async_functions_annotation_applies(site):
    async def read() -> list[Public]:
        return [ROW]

    assert site.send(bind(Live.query("news")(read))) == [ANN]


def test_a_decorator_that_cannot_apply_is_refused():
    query = Live.query("user:{key}")(lambda key: ROW)
    view = functools.wraps(query)(lambda request, *args: query(*args))
    with pytest.raises(ConfigError, match="needs a request"):
        bind(view, 1)
