"""Models with private fields, and a site that serves a query of them."""

import functools
import itertools
from types import SimpleNamespace

import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
import wrapt
from fastapi import FastAPI
from sqlalchemy import orm

from tests.live.helpers import read_stream
from tests.queries.query_clients import receive
from tests.support.servers import serve_app
from tidegate import Live, bind
from tidegate.errors import ConfigError

FAILED = "query_failed"
ANN = {"id": 1, "name": "Ann"}
ROW = ANN | {"secret": "private"}


class Refused(str):
    """The text of a `ConfigError`, which `evaluate` returns in place of a result."""

    __slots__ = ()


class Public(pydantic.BaseModel):
    id: int
    name: str


class Private(Public):
    secret: str


class PublicTeam(pydantic.BaseModel):
    id: int
    members: list[Public]


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    engine = sa.create_engine(f"sqlite:///{tmp_path_factory.mktemp('fields')}/app.db")
    app, metadata, bound = FastAPI(), sa.MetaData(), []
    live = Live(engine, metadata=metadata, broker="memory:")
    metadata.create_all(engine)
    live.channels(app)(lambda: bound[-1:])

    numbers = itertools.count()

    def send(query):
        bound.append(query)
        with read_stream(f"{url}/live", verify=False) as frames:
            return receive(frames)

    def evaluate(annotation, load, **options):
        def read():
            return load()

        read.__qualname__ = f"read{next(numbers)}"  # failures are logged once per name
        read.__annotations__ = {} if annotation is None else {"return": annotation}
        try:
            query = bind(live.query("news", **options)(read))
        except ConfigError as error:
            return Refused(error)
        return send(query)

    with serve_app(app) as url:
        yield SimpleNamespace(send=send, evaluate=evaluate)
    engine.dispose()


def declare_tables(kind):
    if kind == "sqlmodel":

        class Base(sqlmodel.SQLModel, registry=orm.registry()):
            pass

        class Team(Base, table=True):
            id: int = sqlmodel.Field(primary_key=True)
            members: list[Member] = sqlmodel.Relationship(back_populates="team")

        class Member(Base, table=True):
            id: int = sqlmodel.Field(primary_key=True)
            name: str
            secret: str
            team_id: int = sqlmodel.Field(foreign_key="team.id")
            team: Team = sqlmodel.Relationship(back_populates="members")

        return Team, Member

    class Base(*([orm.MappedAsDataclass] if kind == "dataclass" else []), orm.DeclarativeBase):
        pass

    unset = {"init": False} if kind == "dataclass" else {}

    class Team(Base):
        __tablename__ = "team"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        members: orm.Mapped[list[Member]] = orm.relationship(back_populates="team", **unset)

    class Member(Base):
        __tablename__ = "member"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        name: orm.Mapped[str]
        secret: orm.Mapped[str]
        team_id: orm.Mapped[int] = orm.mapped_column(sa.ForeignKey("team.id"))
        team: orm.Mapped[Team] = orm.relationship(back_populates="members", **unset)

    return Team, Member


@pytest.fixture(params=["plain", "dataclass", "sqlmodel"])
def tables(request, tmp_path):
    team, member = declare_tables(request.param)
    engine, statements = sa.create_engine(f"sqlite:///{tmp_path}/teams.db"), []
    team.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(team), {"id": 5})
        connection.execute(sa.insert(member), ROW | {"team_id": 5})
    sa.event.listen(engine, "after_cursor_execute", lambda *call: statements.append(call[2]))

    def load(statement):
        """Leave the session open, so that a lazy load would succeed."""
        sessions.append(session := orm.Session(engine))
        return session.scalars(statement).all()

    sessions = []
    yield SimpleNamespace(
        kind=request.param,
        Team=team,
        Member=member,
        load=load,
        statements=statements,
        engine=engine,
    )
    engine.dispose()


def drop(key):
    def decorate(function):
        @functools.wraps(function)
        def call(*args, **kwargs):
            return {name: value for name, value in function(*args, **kwargs).items() if name != key}

        return call

    return decorate


@wrapt.decorator
def hide_secret(wrapped, _instance, args, kwargs):
    return {name: value for name, value in wrapped(*args, **kwargs).items() if name != "secret"}
