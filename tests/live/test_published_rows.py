"""A publish to browsers sends no field that its author has not chosen."""

import json
import subprocess
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass

import httpx
import msgspec
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from tidegate import EventBus, Gateway, Live, event
from tidegate.client import Publisher
from tidegate.errors import InvalidEvent, UnknownPayload
from tidegate.events import RawEvent
from tidegate.events.transports.live import LiveTransport
from tidegate.gateway.brokers.memory import MemoryBroker

ANN = {"id": 1, "name": "Ann"}
REFUSAL = "Member row would be sent to clients with all its columns"


class PublicMember(sqlmodel.SQLModel, registry=orm.registry()):
    id: int = sqlmodel.Field(primary_key=True)
    name: str


class SqlmodelMember(PublicMember, table=True):
    secret: str


class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
    pass


class DataclassMember(Base):
    __tablename__ = "member"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]
    secret: orm.Mapped[str]


@orm.registry().mapped_as_dataclass
class DecoratedMember:
    __tablename__ = "member"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    name: orm.Mapped[str]
    secret: orm.Mapped[str]


@dataclass
class Card:
    id: int
    name: str


@dataclass
class Account(Card):
    secret: str


@event("member.joined")
@dataclass
class Joined:
    member: Card


@dataclass
class Box:
    content: object


class StructBox(msgspec.Struct):
    content: object


class RecordingBroker(MemoryBroker):
    def __init__(self):
        super().__init__()
        self.sent = []

    async def publish(self, batch):
        self.sent += [json.loads(request.payload)["data"] for request in batch]
        return await super().publish(batch)


@pytest.fixture(params=[SqlmodelMember, DataclassMember, DecoratedMember])
def row(request):
    return request.param(**ANN, secret="private")


@pytest.fixture
def broker():
    return RecordingBroker()


@pytest.fixture(params=["gateway", "publisher", "http"])
async def publish(request, broker):
    async with AsyncExitStack() as stack:
        if request.param == "publisher":
            sender = await stack.enter_async_context(Publisher(broker=broker))
        else:
            sender = await stack.enter_async_context(Gateway(broker, allow_unauthenticated=True))
        if request.param == "http":
            client = httpx.AsyncClient(transport=httpx.ASGITransport(sender))
            await stack.enter_async_context(client)
            sender = Publisher("http://localhost", client=client)
        yield lambda data: sender.publish("news", "joined", data)


async def test_a_row_is_refused_wherever_it_is(publish, broker, row):
    for data in row, [row], {"page": {"items": (row,)}}, Box(row), StructBox([row]):
        with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
            await publish(data)
    assert not broker.sent


async def test_chosen_fields_are_sent(publish, broker, row):
    for data in ANN, Card(**ANN), PublicMember.model_validate(row):
        await publish(data)
    assert broker.sent == [ANN] * 3


async def test_a_model_that_lists_its_own_fields_is_sent(publish, broker):
    class Plain(orm.DeclarativeBase):
        pass

    @dataclass
    class Member(Plain):
        __tablename__ = "member"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)  # noqa: RUF009
        secret = orm.mapped_column(sa.Text, default="private")

    await publish(Member(id=1))
    assert broker.sent == [{"id": 1}]


async def test_an_event_is_reduced_to_its_declared_fields(publish, broker, row):
    await publish(Joined(Account(**ANN, secret="private")))
    await publish(Joined(row))
    assert broker.sent == [{"member": ANN}] * 2


async def test_a_pydantic_dataclass_event_does_not_hide_a_row(publish, broker):
    @event("member.left")
    @pydantic.dataclasses.dataclass
    class Left:
        member: PublicMember

    with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
        await publish(Left(SqlmodelMember(**ANN, secret="private")))
    await publish(Left(PublicMember(**ANN)))
    assert broker.sent == [{"member": ANN}]


async def test_an_event_that_does_not_fit_its_class_is_invalid(broker):
    async with Gateway(broker) as gateway:
        with pytest.raises(InvalidEvent, match=r"\$\.member"):
            await gateway.publish("news", "joined", Joined("Ann"))


async def test_data_that_contains_itself_is_invalid(broker):
    data = []
    data.append(Box(data))
    async with Gateway(broker) as gateway:
        with pytest.raises(InvalidEvent, match="contains itself"):
            await gateway.publish("news", "joined", data)


def test_live_refuses_a_row_before_it_touches_the_transaction(tmp_path, row):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        with pytest.raises(UnknownPayload, match=REFUSAL):
            live.publish(connection, "news", "joined", {"member": row})
        live.publish(connection, "news", "joined", Joined(row))
    engine.dispose()


DJANGO_SITE = """
import django, sqlmodel
from django.conf import settings

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}
settings.configure(INSTALLED_APPS=["tidegate.django"], DATABASES={"default": database})
django.setup()
from django.core.management import call_command
from django.db import transaction
from tidegate.django import publish
from tidegate.errors import UnknownPayload
from tidegate.testing import capture_published

class Member(sqlmodel.SQLModel, table=True):
    id: int = sqlmodel.Field(primary_key=True)
    secret: str

call_command("migrate", verbosity=0)
row = Member(id=1, secret="private")
with capture_published() as published, transaction.atomic():
    try:
        publish("news", "joined", {"member": row})
    except UnknownPayload as error:
        print(error)
    publish("news", "joined", {"id": row.id})
assert published == [("news", "joined", {"id": 1})], published
"""


def test_django_refuses_a_row_and_its_transaction_continues(tmp_path):
    command = [sys.executable, "-c", DJANGO_SITE]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert REFUSAL in done.stdout


async def test_the_bus_refuses_a_row_only_on_its_way_to_browsers(broker, row):
    routes = [{"pattern": "shown.*", "transports": ["live"], "channel": "news"}]
    async with Gateway(broker) as gateway:
        bus = EventBus(routes=routes, transports=[LiveTransport(gateway)])
        async with bus:
            with pytest.raises(UnknownPayload, match=REFUSAL):
                await bus.publish(RawEvent("shown.member", row))
            await bus.publish(RawEvent("internal.member", row))
    assert not broker.sent
