"""A query's `response_model`, and the models that hide values or fail."""

import dataclasses
import functools
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, Any, NamedTuple, Protocol, TypedDict

import attrs
import numpy as np
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from pydantic import BaseModel, ConfigDict, Field, SecretStr
from pydantic.alias_generators import to_camel
from sqlalchemy import orm

from tests.queries import query_models
from tests.queries.query_models import ANN, FAILED, ROW, Private, Public, PublicTeam
from tests.support.values import freeze
from tidegate import Live, bind
from tidegate.errors import ConfigError

site = query_models.site
tables = query_models.tables

STARS = "**********"
MASKED = ANN | {"secret": STARS}


class Masked(Public):
    secret: SecretStr


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    first_name: str


class CamelMasked(Camel):
    api_key: SecretStr
    best_friend: Camel | None = None


class Keys(TypedDict):
    id: int
    name: str


class MaskedKeys(Keys):
    secret: SecretStr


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


CAMEL = {"firstName": "Ann", "apiKey": "private", "bestFriend": {"firstName": "Bob"}}


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        (list[Keys], [ROW], [ANN]),
        (list[MaskedKeys], [ROW], [MASKED]),
        (list[Masked], ROW, FAILED),
        (Masked | dict[str, str], {"error": "none"}, {"error": "none"}),
        (list[Public], {"id": 1, "secret": "private", "tags": []}, FAILED),
        (Public, Salted(**ANN), ANN),
        (PublicHolder, Holder(items=[Salted(**ANN)]), {"items": [ANN]}),
        (list[Masked], [(1, "Ann", "private")], FAILED),
        (list[Masked], ["private"], FAILED),
        (list[Masked], [Columns(**ROW)], [MASKED]),
        (list[Public], [Columns(**ROW)], [ANN]),
        (list[SecretStr], {"key": "private"}, FAILED),
        (Masked, {"secret": "private"}, FAILED),
        (Initialized, MappingProxyType(ROW), {"secret": STARS}),
        (MaskedData, ROW | {"data": np.array([1])}, {"secret": STARS, "data": [1]}),
    ],
)
def test_an_annotation_hides_values(site, caplog, annotation, value, expected):
    assert site.evaluate(annotation, lambda: value) == expected
    assert site.evaluate(annotation, lambda: freeze(value)) == expected
    assert "private" not in caplog.text


def test_the_model_describes_a_decorators_envelope_too(site):
    class Envelope(BaseModel):
        data: list[Masked]

    def read() -> list[Masked]:
        return [ROW]

    assert site.send(bind(add_envelope(Live.query("news")(read)))) == FAILED
    described = Live.query("news", response_model=Envelope)(read)
    assert site.send(bind(add_envelope(described))) == {"data": [MASKED]}


class Excluding(Private):
    secret: str = Field(exclude=True)


class Hiding(Private):
    @pydantic.field_serializer("secret")
    def hide(self, _):
        return "***"


type HiddenText = Annotated[str, pydantic.PlainSerializer(lambda _: "***")]


class HidingByType(Private):
    secret: HiddenText
    other: HiddenText = ""


class HidingWhole(Private):
    @pydantic.model_serializer
    def hide(self):
        return ANN


class Overriding(Private):
    def model_dump(self, **options):
        return super().model_dump(**{"exclude": {"secret"}, **options})


class Unrelated(BaseModel):
    secret: str


class UnrelatedKeys(TypedDict):
    secret: str


@attrs.define
class UnrelatedAttrs:
    secret: str


class Aliased(BaseModel):
    token: str = Field(validation_alias="secret")


class PrivateHolder(BaseModel):
    member: Private


class UnrelatedBase(sqlmodel.SQLModel):
    secret: str


class UnrelatedHolder(sqlmodel.SQLModel):
    member: UnrelatedBase


@pytest.mark.parametrize("cls", [Excluding, Hiding, HidingByType, HidingWhole, Overriding])
def test_an_annotation_never_skips_an_instances_own_mask(site, caplog, cls):
    instance = cls(**ROW)
    for annotation in Private, Unrelated, UnrelatedKeys, UnrelatedAttrs, Aliased:
        assert site.evaluate(list[annotation], lambda: [instance]) == FAILED
        assert f"returns a {cls.__name__}" in caplog.messages[-1]
    assert site.evaluate(PrivateHolder, lambda: SimpleNamespace(member=instance)) == FAILED
    assert site.evaluate(UnrelatedHolder, lambda: {"member": instance}) == FAILED
    assert site.evaluate(tuple[cls, Unrelated], lambda: (instance, instance)) == FAILED
    for annotation, value in (None, instance), (cls, instance), (Holder, {"items": instance}):
        sent = site.evaluate(annotation, lambda value=value: value)
        assert "private" not in str(sent)
        assert (sent == FAILED) == (cls is Overriding and annotation is not None)
    assert "private" not in caplog.text
    assert respond(site, Unrelated, lambda: instance) == {"secret": "private"}  # as in FastAPI


@pytest.mark.parametrize("cls", [Excluding, Hiding, HidingByType])
def test_only_a_mask_that_would_be_lost_fails_the_query(site, cls):
    class Inherited(cls):
        pass

    instance = Inherited(**ROW)
    own = instance.model_dump()
    assert site.evaluate(Public, lambda: instance) == ANN
    assert site.evaluate(cls, lambda: instance) == own
    assert site.evaluate(Unrelated | Inherited, lambda: instance) == own
    assert site.evaluate(PrivateHolder, lambda: PrivateHolder(member=instance)) == FAILED


def test_an_annotation_does_not_choose_the_keys_of_an_untyped_instance(site):
    class Popping(CamelMasked):
        @pydantic.model_serializer(mode="wrap")
        def hide(self, handler):
            return {key: value for key, value in handler(self).items() if key != "first_name"}

    assert "Ann" not in str(site.evaluate(Holder, lambda: {"items": Popping(**CAMEL)}))


class Interface(Protocol):
    id: int


def test_each_declaration_has_its_own_response_model(site):
    def read() -> Private:
        return ROW

    public = Live.query("news", response_model=Public)(read)
    private = Live.query("news", response_model=Private)(read)
    assert bind(public) == bind(public) != bind(private)
    assert public() == ROW
    assert site.send(bind(public)) == ANN
    assert site.send(bind(functools.wraps(public)(lambda: public() | {"id": 2}))) == ANN | {"id": 2}


def test_a_response_model_applies_to_an_async_function(site):
    async def read():
        return CAMEL

    by_alias = Live.query("news", response_model=Camel)(read)
    by_name = Live.query("news", response_model=Camel, response_model_by_alias=False)(read)
    assert site.send(bind(by_alias)) == {"firstName": "Ann"}
    assert site.send(bind(by_name)) == {"first_name": "Ann"}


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


@pytest.mark.parametrize("model", ["Public", [Public], Interface])
def test_an_unusable_response_model_is_refused(model):
    with pytest.raises(ConfigError, match=r"response_model=list\[PublicMember\]"):
        Live.query("news", response_model=model)


@pytest.mark.parametrize(("value", "advice"), [(None, "add | None"), ([ROW], "list[Public]")])
def test_a_result_of_another_type_gets_advice(site, caplog, value, advice):
    assert respond(site, Public, lambda: value) == FAILED
    assert advice in caplog.text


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


def test_only_a_model_reads_an_unread_result(site, tables, caplog):
    def read():
        return orm.Session(tables.engine).scalars(sa.select(tables.Member))

    assert site.evaluate(None, read) == FAILED
    assert "Call .all()" in caplog.text
    assert site.evaluate(list[Public], read) == respond(site, list[Public], read) == [ANN]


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
            bind(function, 1, **{"x" * 5000: 1})
        assert len(str(raised.value)) < 400
