"""Serves each schema as a FastAPI route and as a query, and compares what the two send."""

import dataclasses
import datetime as dt
import enum
import itertools
import json
from collections.abc import Sequence
from decimal import Decimal
from types import SimpleNamespace
from typing import Annotated, Any, Generic, Literal, NotRequired, TypeVar
from uuid import UUID

import httpx
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from fastapi import FastAPI
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Discriminator,
    Field,
    PlainSerializer,
    RootModel,
    SecretStr,
    Tag,
    WrapSerializer,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel
from pydantic_core import core_schema
from sqlalchemy import orm
from typing_extensions import TypedDict

from tests.live.helpers import read_stream
from tests.queries.query_clients import receive
from tests.support.servers import serve_app
from tidegate import Live, bind

T = TypeVar("T")
PRIVATE = "private"
SETTINGS = {"theme": "dark", "token": "private-token"}
COLUMNS = {
    "id": 1,
    "first_name": "Ann",
    "nickname": "annie",
    "email": "private@example.org",
    "api_key": "private-key",
    "hides_email": True,
    "settings": SETTINGS,
    "settings_text": json.dumps(SETTINGS),
    "codes": ["private-code"],
    "salt": b"private\xff",
    "joined": dt.datetime(2020, 1, 2, 3, 4, 5, 678901),  # noqa: DTZ001 - as SQLite stores it
    "role": "admin",
}


class Base(orm.DeclarativeBase):
    pass


class Member(Base):
    __tablename__ = "members"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    first_name: orm.Mapped[str]
    nickname: orm.Mapped[str]
    email: orm.Mapped[str]
    api_key: orm.Mapped[str]
    hides_email: orm.Mapped[bool]
    settings: orm.Mapped[dict] = orm.mapped_column(sa.JSON)
    settings_text: orm.Mapped[str]
    codes: orm.Mapped[list] = orm.mapped_column(sa.JSON)
    salt: orm.Mapped[bytes]
    joined: orm.Mapped[dt.datetime]
    role: orm.Mapped[str]


def mask(_):
    return "***"


class Plain(BaseModel):
    id: int
    first_name: str


class Camel(Plain):
    model_config = ConfigDict(alias_generator=to_camel, populate_by_name=True)


class Role(enum.Enum):
    ADMIN = "admin"


class Typed(Plain):
    joined: dt.datetime
    role: Role
    price: Decimal = Decimal("1.50")
    key: UUID = UUID(int=1)
    pause: dt.timedelta = dt.timedelta(seconds=90)
    ratio: float = float("nan")


class Computed(Plain):
    @computed_field
    def url(self) -> str:
        return f"/members/{self.id}"


class ComputedOverColumn(Plain):
    @computed_field
    def email(self) -> str:
        return "***"


class ComputedFromExcluded(Plain):
    email: str = Field(exclude=True)

    @computed_field
    def domain(self) -> str:
        return self.email.partition("@")[2]


class Secret(Plain):
    api_key: SecretStr


class OptionalSecret(Plain):
    api_key: SecretStr | None = None


class SecretItems(Plain):
    codes: list[SecretStr]


class SecretValues(Plain):
    settings: dict[str, SecretStr]


class GenericSecret(Plain):
    api_key: pydantic.Secret[str]


class CamelSecret(Camel):
    api_key: SecretStr


class Serialized(Plain):
    email: str

    @field_serializer("email")
    def hide(self, _):
        return "***"


class Inherited(Serialized):
    nickname: str


class SerializedInJson(Plain):
    email: Annotated[str, PlainSerializer(mask, when_used="json")]


class Wrapped(Plain):
    email: Annotated[str, WrapSerializer(lambda value, handler: handler(value)[:2])]


class PoppedByAlias(Camel):
    api_key: str

    @model_serializer(mode="wrap")
    def hide(self, handler):
        return {key: value for key, value in handler(self).items() if key != "apiKey"}


class Flattened(Plain):
    email: str

    @model_serializer
    def write(self):
        return self.first_name


class Validated(Plain):
    hides_email: bool
    email: str | None

    @field_validator("email")
    @classmethod
    def hide(cls, email, info):
        return None if info.data["hides_email"] else email


class ValidatedAfter(Plain):
    email: str

    @model_validator(mode="after")
    def hide(self):
        self.email = "***"
        return self


class ValidatedBefore(Plain):
    email: str

    @model_validator(mode="before")
    @classmethod
    def hide(cls, _):
        return {"id": 1, "first_name": "Ann", "email": "***"}


class AnnotatedValidator(Plain):
    email: Annotated[str, BeforeValidator(mask)]


class ValidatedItems(Plain):
    codes: Sequence[Annotated[str, AfterValidator(mask)]]


type MaskedText = Annotated[str, AfterValidator(mask)]


class Aliased(Plain):
    email: MaskedText


class PostInit(Plain):
    email: str

    def model_post_init(self, _):
        self.email = "***"


class OwnType(str):
    __slots__ = ()

    @classmethod
    def __get_pydantic_core_schema__(cls, *_):
        return core_schema.no_info_plain_validator_function(mask)


class WithOwnType(Plain):
    email: OwnType


class OtherColumn(Plain):
    email: str = Field(validation_alias="nickname")


class AbsentColumn(Plain):
    email: str = Field("***", validation_alias="public_email")


class CamelWithoutNames(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel)
    id: int
    api_key: str = "***"


class Choices(Plain):
    email: str = Field(validation_alias=AliasChoices("nickname", "email"))


class Path(Plain):
    settings: str = Field(validation_alias=AliasPath("settings", "theme"))


class NamedLikeColumn(Plain):
    nickname: str = Field(serialization_alias="email")


class ExcludedIf(Plain):
    email: str = Field(exclude_if=lambda email: PRIVATE in email)


class Theme(BaseModel):
    theme: str


class ThemeKeys(TypedDict):
    theme: str
    size: NotRequired[int]


class SecretKeys(TypedDict):
    token: SecretStr


class ExcludedKeys(TypedDict):
    theme: str
    token: Annotated[str, Field(exclude=True)]


@dataclasses.dataclass
class SecretFields:
    token: SecretStr


@dataclasses.dataclass
class PostInitFields:
    token: str

    def __post_init__(self):
        self.token = "***"


@dataclasses.dataclass
class SerializedFields:
    token: str

    @field_serializer("token")
    def hide(self, _):
        return "***"


@pydantic.dataclasses.dataclass
class PydanticFields:
    token: Annotated[str, AfterValidator(mask)]


@dataclasses.dataclass
class Box(Generic[T]):
    token: T


class Token(BaseModel):
    theme: str
    token: str


class NumericToken(BaseModel):
    theme: str
    token: int


class SecretToken(BaseModel):
    token: SecretStr


class TypedExtras(Theme, extra="allow"):
    __pydantic_extra__: dict[str, SecretStr]


class MaskedRoot(RootModel[dict[str, str]]):
    @field_validator("root")
    @classmethod
    def hide(cls, _):
        return {}


class ParsedText(Plain):
    settings_text: pydantic.Json[Theme]


class Admin(Plain):
    role: Literal["admin"]
    api_key: SecretStr


class Guest(Plain):
    role: Literal["guest"]
    api_key: str


class Page(BaseModel, Generic[T]):
    items: list[T]
    total: int = 0


class Tree(BaseModel):
    api_key: SecretStr
    children: list[Tree] = []


class TableBase(sqlmodel.SQLModel, registry=orm.registry()):
    id: int = sqlmodel.Field(primary_key=True)
    email: str

    @field_serializer("email")
    def hide(self, _):
        return "***"


class Table(TableBase, table=True):
    api_key: str


def nest(settings):
    """Return a plain model whose JSON column has this type."""
    return pydantic.create_model("Outer", id=int, settings=settings)


ROW_SCHEMAS = {
    schema.__name__: schema
    for schema in (
        *(Plain, Camel, Typed, Computed, ComputedOverColumn, ComputedFromExcluded, Secret),
        *(OptionalSecret, SecretItems, SecretValues, GenericSecret, CamelSecret, Serialized),
        *(Inherited, SerializedInJson, Wrapped, PoppedByAlias, Flattened, Validated),
        *(ValidatedAfter, ValidatedBefore, AnnotatedValidator, ValidatedItems, Aliased, PostInit),
        *(WithOwnType, OtherColumn, AbsentColumn, CamelWithoutNames, Choices, Path),
        *(NamedLikeColumn, ExcludedIf, ParsedText, TableBase),
    )
} | {
    schema.__name__: nest(schema)
    for schema in (
        *(Theme, ThemeKeys, SecretKeys, ExcludedKeys, SecretFields, PostInitFields),
        *(SerializedFields, PydanticFields, SecretToken, TypedExtras, MaskedRoot),
    )
}
ROW_SCHEMAS |= {
    "generic dataclass": nest(Box[SecretStr]),
    "optional": Secret | None,
    "smart union": Guest | Admin,
    "union with an invalid member": nest(NumericToken | Theme),
    "union from left to right": nest(Annotated[Theme | Token, Field(union_mode="left_to_right")]),
    "discriminator": Annotated[Guest | Admin, Field(discriminator="role")],
    "discriminating function": nest(
        Annotated[
            Annotated[Theme, Tag("theme")] | Annotated[Token, Tag("token")],
            Discriminator(lambda _: "theme"),
        ]
    ),
}

OTHER_RESULTS = {
    "page": (Page[Secret], lambda: {"items": [COLUMNS]}),
    "page instance": (Page[Secret], lambda: Page[Any](items=[COLUMNS])),
    "page of camel case": (Page[CamelSecret], lambda: {"items": [Member(**COLUMNS)]}),
    "mapping": (dict[str, Serialized], lambda: {"ann": COLUMNS}),
    "secret": (SecretStr, lambda: PRIVATE),
    "secrets": (dict[str, list[SecretStr]], lambda: {"codes": [PRIVATE]}),
    "masked keys": (dict[MaskedText, int], lambda: {PRIVATE: 1}),
    "filtered list": (Annotated[list[Token], AfterValidator(lambda _: [])], lambda: [SETTINGS]),
    "root": (RootModel[list[Secret]], lambda: [COLUMNS]),
    "tuple": (tuple[int, Secret], lambda: (1, COLUMNS)),
    "tree": (Tree, lambda: {"api_key": PRIVATE, "children": [COLUMNS]}),
    "own instance": (Secret, lambda: Secret(**COLUMNS)),
    "subclass instance": (Serialized, lambda: Inherited(**COLUMNS)),
    "other instance": (SecretToken, lambda: Token(**SETTINGS)),
    "dataclass instance": (SerializedFields, lambda: SerializedFields(PRIVATE)),
    "table subclass": (list[TableBase], lambda: [Table(id=1, email=PRIVATE, api_key=PRIVATE)]),
    "typed dict": (list[ThemeKeys], lambda: [SETTINGS]),
}


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    engine = sa.create_engine(f"sqlite:///{tmp_path_factory.mktemp('twins')}/app.db")
    live = Live(engine, metadata=(metadata := sa.MetaData()), broker="memory:")
    metadata.create_all(engine)
    Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Member), COLUMNS)
    app = FastAPI()
    bound = []
    numbers = itertools.count()
    live.channels(app)(lambda: bound[-1:])

    def read_query(query):
        bound.append(bind(query))
        with read_stream(f"{url}/live", verify=False) as frames:
            return receive(frames)

    def read_route(function):
        path = f"/routes/{next(numbers)}"
        app.get(path)(function)
        return client.get(f"{url}{path}").raise_for_status().json()

    def compare(schema, load):
        def read():
            return load()

        read.__annotations__ = {"return": schema}
        route = read_route(read)
        assert PRIVATE not in str(route)
        assert read_query(live.query("news", response_model=schema)(read)) == route
        annotated = live.query("news", response_model_by_alias=True)(read)
        assert read_query(annotated) == route

    with serve_app(app) as url, httpx.Client(timeout=60, trust_env=False) as client:
        yield SimpleNamespace(
            compare=compare, engine=engine, live=live, read_query=read_query, read_route=read_route
        )
    engine.dispose()


@pytest.mark.parametrize("name", ROW_SCHEMAS)
def test_a_query_of_rows_matches_its_route(site, name, caplog):
    def load_instances():
        with orm.Session(site.engine) as session:
            return session.scalars(sa.select(Member)).all()

    def load_columns():
        with site.engine.connect() as connection:
            return connection.execute(sa.select(Member)).all()

    for load in load_instances, load_columns, lambda: [COLUMNS]:
        site.compare(list[ROW_SCHEMAS[name]], load)
    assert PRIVATE not in caplog.text


@pytest.mark.parametrize("name", OTHER_RESULTS)
def test_a_query_of_another_result_matches_its_route(site, name):
    site.compare(*OTHER_RESULTS[name])


class Profile(BaseModel):
    theme: Theme | None = None


def test_a_dict_that_is_assigned_in_place_of_a_model_is_filtered(site):
    profile = Profile()
    profile.theme = SETTINGS
    query = site.live.query("news", response_model=list[Profile])(lambda: [profile])
    assert site.read_query(query) == [{"theme": {"theme": "dark"}}]


def test_another_model_does_not_skip_an_instances_exclude_if(site, caplog):
    class Validated(Plain):
        email: Annotated[str, AfterValidator(str.lower)]

    @site.live.query("news")
    def read() -> Validated:
        return ExcludedIf(**COLUMNS)

    assert site.read_query(read) == "query_failed"
    assert "whose serializers or exclusions" in caplog.text
    assert PRIVATE not in caplog.text
