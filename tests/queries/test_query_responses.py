"""A query's `response_model`, and the annotations that hide values, fail or cannot filter."""

import dataclasses
import datetime as dt
import functools
import sys
from collections.abc import Sequence
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, Any, NamedTuple, Protocol, TypedDict

import attrs
import msgspec
import numpy as np
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from pydantic.alias_generators import to_camel
from sqlalchemy import orm

from tests.queries import query_models
from tests.queries.query_models import ANN, ROW, Private, Public, PublicTeam
from tests.support.values import freeze
from tidegate import Live
from tidegate.errors import ConfigError

site = query_models.site
tables = query_models.tables

STARS = "**********"
MASKED = ANN | {"secret": STARS}
FAILED = "query_failed"


class Masked(Public):
    secret: SecretStr


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    first_name: str


class CamelMasked(Camel):
    api_key: SecretStr
    best_friend: Camel | None = None


class CamelByDefault(CamelMasked):
    model_config = ConfigDict(serialize_by_alias=True)


class Checked(BaseModel):
    """Has everything that looks like a hook, and hides nothing."""

    id: Annotated[int, Field(gt=5)]
    link: pydantic.HttpUrl
    seen: pydantic.AwareDatetime
    tags: Sequence[pydantic.StrictStr]
    data: pydantic.JsonValue
    absent: int = 7
    _cache: int = pydantic.PrivateAttr(0)

    @pydantic.computed_field
    def url(self) -> str:
        return "/"


class Keys(TypedDict):
    id: int
    name: str


class MaskedKeys(Keys):
    secret: SecretStr


@attrs.define
class Attrs:
    id: int
    name: str


class Struct(msgspec.Struct, rename={"name": "fullName"}, tag="member"):
    id: int
    name: str


class Columns(NamedTuple):
    id: int
    name: str
    secret: str


class MaskedData(BaseModel):
    secret: SecretStr
    data: Any


@dataclasses.dataclass
class Initialized:
    secret: str

    def __post_init__(self):
        self.secret = STARS


class Salted(Public):
    salt: bytes = b"private\xff"


class Holder(BaseModel):
    items: Any


class PublicHolder(BaseModel):
    items: list[Public]


def respond(site, model, load, **options):
    return site.evaluate(None, load, response_model=model, **options)


def add_envelope(function):
    @functools.wraps(function)
    def call():
        return {"data": function(), "ok": True, "columns": ["id"], "page": {"number": 1}}

    return call


CHECKED = {"id": 1, "link": "none", "seen": "never", "tags": [1], "data": {"a": 1}}
CAMEL = {"firstName": "Ann", "apiKey": "private", "bestFriend": {"firstName": "Bob"}}
SNAKE = {"first_name": "Ann", "api_key": STARS, "best_friend": {"first_name": "Bob"}}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (Checked, CHECKED | {"secret": "private"}, CHECKED),
        (Camel, SimpleNamespace(first_name="Ann"), {"first_name": "Ann"}),
        (Camel, CAMEL, {"firstName": "Ann"}),
        (CamelMasked, CAMEL, CAMEL | {"apiKey": STARS}),
        (CamelMasked, SNAKE | {"api_key": "private"}, SNAKE),
        (CamelMasked, CamelMasked(**CAMEL), SNAKE),
        (
            CamelByDefault,
            CamelByDefault(**CAMEL),
            {"firstName": "Ann", "apiKey": STARS, "bestFriend": {"first_name": "Bob"}},
        ),
        (list[Keys], [ROW], [ANN]),
        (list[MaskedKeys], [ROW], [MASKED]),
        (list[Attrs], [ROW, Private(**ROW), Attrs(**ANN)], [ANN] * 3),
        (Struct, ROW, ANN),
        (Struct, Struct(**ANN), {"type": "member", "id": 1, "fullName": "Ann"}),
        (
            Struct,
            {"type": "member", "fullName": "Ann", "x": 1},
            {"type": "member", "fullName": "Ann"},
        ),
        (list[Masked], ROW, MASKED),
        (Masked | dict[str, str], {"error": "none"}, {"error": "none"}),
        (list[Public], {"id": 1, "secret": "private", "tags": []}, {"id": 1}),
        (Public, Salted(**ANN), ANN),
        (PublicHolder, Holder(items=[Salted(**ANN)]), {"items": [ANN]}),
        (list[Masked], [(1, "Ann", "private")], FAILED),
        (list[Masked], ["private"], FAILED),
        (list[Masked], Columns(**ROW), [1, "Ann", STARS]),
        (list[Public], Columns(**ROW), [1, "Ann", None]),
        (list[SecretStr], {"key": "private"}, FAILED),
        (Masked, {"secret": "private"}, FAILED),
        (Initialized, MappingProxyType(ROW), {"secret": STARS}),
        (MaskedData, ROW | {"data": np.array([1])}, {"secret": STARS, "data": [1]}),
    ],
)
def test_an_annotation_keeps_keys_and_hides_values(site, caplog, annotation, value, expected):
    assert site.evaluate(annotation, lambda: value) == expected
    assert site.evaluate(annotation, lambda: freeze(value)) == expected
    assert "private" not in caplog.text


@pytest.mark.parametrize(
    ("annotation", "value", "data", "page"),
    [
        (list[Public], [ROW], [ANN], {}),
        (list[Masked], [ROW], [MASKED], {}),
        (list[Keys], [ROW], [ANN], {"number": 1}),
        (Keys, ROW, ANN, {"number": 1}),
    ],
)
def test_a_decorators_envelope_stays(site, annotation, value, data, page):
    def read():
        return value

    read.__annotations__ = {"return": annotation}
    sent = site.send(add_envelope(Live.query("news")(read)).bind())
    assert sent == {"data": data, "ok": True, "columns": ["id"], "page": page}


def test_an_instances_own_mask_is_never_skipped(site, caplog):
    class Hiding(Masked):
        @pydantic.field_serializer("name")
        def hide(self, _):
            return "***"

    class Overriding(Private):
        def model_dump(self, **options):
            return super().model_dump(**{"exclude": {"name"}, **options})

    assert site.evaluate(Masked, lambda: Hiding(**ROW)) == FAILED
    assert "returns a Hiding" in caplog.text
    assert site.evaluate(Public, lambda: Overriding(**ROW)) == {"id": 1}


def test_a_default_in_place_of_a_named_value_is_logged(site, caplog):
    class Nickname(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel)
        nick_name: str | None = None

    assert site.evaluate(Nickname, lambda: {"nickName": "Ann"}) == {"nickName": "Ann"}
    assert not caplog.messages
    assert site.evaluate(Nickname, lambda: {"nick_name": "Ann"}) == {"nick_name": None}
    assert "default of Nickname.nick_name" in caplog.text


class Interface(Protocol):
    id: int


@dataclasses.dataclass
class Unresolved:
    id: int
    friends: list[Missing]  # noqa: F821


@pytest.mark.parametrize(
    ("annotation", "value", "name"),
    [
        (list[Interface], [ROW, ROW], "Interface"),
        (list[Unresolved], [{"id": 1, "friends": [ROW]}] * 2, "Missing"),
        ("tuple[Public, Missing]", [ANN, "text"], "Missing"),
        ("list[schemas.Public]", [ROW], "schemas.Public"),
        ("Missing[str]", "text", "Missing"),
        ("QuerySet[Public]", [ANN], None),
        (dict[str, Any], ROW, None),
        (dt.date | None, "2020-01-02", None),
    ],
)
def test_an_annotation_that_cannot_filter_warns_once(site, caplog, annotation, value, name):
    def read(_):
        return value

    read.__annotations__ = {"return": annotation}
    query = Live.query("news")(read)
    assert site.send(query.bind(1)) == site.send(query.bind(2)) == value
    assert [name in message for message in caplog.messages] == ([True] if name else [])


def test_each_declaration_has_its_own_response_model(site):
    def read() -> Private:
        return ROW

    public = Live.query("news", response_model=Public)(read)
    private = Live.query("news", response_model=Private)(read)
    assert public.bind() == public.bind() != private.bind()
    assert public() == ROW
    assert site.send(public.bind()) == ANN
    assert site.send(functools.wraps(public)(lambda: public() | {"id": 2}).bind()) == ANN | {
        "id": 2
    }


def test_a_response_model_applies_to_an_async_function(site):
    async def read():
        return CAMEL

    by_alias = Live.query("news", response_model=Camel)(read)
    by_name = Live.query("news", response_model=Camel, response_model_by_alias=False)(read)
    assert site.send(by_alias.bind()) == {"firstName": "Ann"}
    assert site.send(by_name.bind()) == {"first_name": "Ann"}


def reject(value):
    raise ValueError(value)


def crash(value):
    raise KeyError(value)


@pytest.mark.parametrize(
    ("secret", "value", "logged"),
    [
        (int, "private", "secret (int_parsing)"),
        (dict[str, int], {"private": "private"}, "secret.* (int_parsing)"),
        (Annotated[str, pydantic.AfterValidator(reject)], "private", "secret (value_error)"),
        (Annotated[str, pydantic.AfterValidator(crash)], "private", "KeyError in crash"),
        (Annotated[str, pydantic.PlainSerializer(crash)], "private", "secret (KeyError in crash"),
        (bytes, b"private\xff", "secret"),
    ],
)
def test_a_failure_names_the_field_without_its_value(site, caplog, secret, value, logged):
    model = pydantic.create_model("Member", secret=secret, key=(SecretStr, SecretStr("")))
    assert respond(site, list[model], lambda: [{"secret": value}]) == FAILED
    assert site.evaluate(list[model], lambda: [{"secret": value}]) == FAILED
    assert [logged in message for message in caplog.messages] == [True, True]
    assert "private" not in caplog.text
    assert not any(record.exc_info for record in caplog.records)


@pytest.mark.parametrize("model", ["Public", [Public], Interface, list[Struct]])
def test_an_unusable_response_model_is_refused(model):
    with pytest.raises(ConfigError, match=r"response_model=list\[PublicMember\]"):
        Live.query("news", response_model=model)


@pytest.mark.parametrize(("value", "advice"), [(None, "add | None"), ([ROW], "list[Public]")])
def test_a_result_of_another_type_gets_advice(site, caplog, value, advice):
    assert respond(site, Public, lambda: value) == FAILED
    assert advice in caplog.text


def test_a_response_model_needs_pydantic(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", None)
    with pytest.raises(ConfigError, match="pip install"):
        Live.query("news", response_model=list[int])


def test_a_response_model_runs_no_statement(site, tables, caplog):
    class Forgiving(BaseModel):
        id: int

    teams = sa.select(tables.Team)
    loaded = teams.options(orm.selectinload(tables.Team.members))
    expected = [{"id": 5, "members": [ANN]}]
    assert respond(site, list[PublicTeam], lambda: tables.load(loaded)) == expected
    tables.statements.clear()
    assert respond(site, list[PublicTeam], lambda: tables.load(teams)) == FAILED
    assert "*.members" in caplog.text
    assert "selectinload" in caplog.text
    # The route would choose the first member, after loading it.
    assert respond(site, list[PublicTeam | Forgiving], lambda: tables.load(teams)) == FAILED
    assert len(tables.statements) == 2


def test_an_unread_result_needs_all(site, tables, caplog):
    def read():
        return orm.Session(tables.engine).scalars(sa.select(tables.Member))

    assert site.evaluate(list[Public], read) == FAILED
    assert "Call .all()" in caplog.text
    assert "annotation" not in caplog.messages[0]
    assert respond(site, list[Public], read) == [ANN]


@pytest.mark.parametrize("keeps_session", [False, True])
def test_expired_rows_fail_the_query(site, tables, caplog, keeps_session):
    sessions = []

    def read():
        sessions.append(session := orm.Session(tables.engine))
        members = session.scalars(sa.select(tables.Member)).all()
        session.commit()
        if not keeps_session:
            session.close()
        return members

    for annotation in list[Public], list[Keys], list[Masked], None:
        assert site.evaluate(annotation, read) == FAILED
    assert respond(site, list[Public], read) == FAILED
    assert "expire_on_commit=False" in caplog.text


def test_expired_rows_of_the_response_models_subclass_fail_the_query(site, tmp_path):
    class Named(sqlmodel.SQLModel, registry=orm.registry()):
        id: int = sqlmodel.Field(primary_key=True)

    class Item(Named, table=True):
        pass

    engine = sa.create_engine(f"sqlite:///{tmp_path}/items.db")
    Item.__table__.create(engine)

    def read(*, expires):
        with orm.Session(engine, expire_on_commit=expires) as session, session.begin():
            return [session.merge(Item(id=1))]

    assert respond(site, list[Named], lambda: read(expires=False)) == [{"id": 1}]
    assert respond(site, list[Named], lambda: read(expires=True)) == FAILED
    frozen = frozendict[str, list[Named]]
    assert respond(site, frozen, lambda: frozendict(a=read(expires=False))) == {"a": [{"id": 1}]}
    assert respond(site, frozen, lambda: frozendict(a=read(expires=True))) == FAILED
    engine.dispose()


def test_bind_shortens_an_unknown_keyword():
    query = Live.query("user:{key}")(lambda key: ROW)
    wrapper = functools.wraps(query)(lambda *args: [query(*args)])
    for function in query, wrapper:
        with pytest.raises((TypeError, ConfigError), match="unexpected keyword") as raised:
            function.bind(1, **{"x" * 5000: 1})
        assert len(str(raised.value)) < 400
