"""A publish to browsers sends no field that its author has not chosen."""

import json
import subprocess
import sys
from contextlib import AsyncExitStack
from dataclasses import dataclass, make_dataclass
from functools import partial
from typing import Annotated, Any

import httpx
import msgspec
import pydantic
import pytest
import sqlalchemy as sa
import sqlmodel
from sqlalchemy import orm

from tests.runs.support import node, read, script
from tidegate import Channel, EventBus, Gateway, Live, event
from tidegate.client import Publisher
from tidegate.errors import InvalidEvent, UnknownPayload
from tidegate.events import RawEvent
from tidegate.events.transports.live import LiveTransport
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.integrations import ai_sdk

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


@event("member.noted")
@dataclass
class Noted:
    member: Card
    details: Any = None


@event("member.tagged")
class Tagged(pydantic.BaseModel):
    details: dict[str, Any]


class Page[T](pydantic.BaseModel, extra="allow"):
    items: list[T] = []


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
        yield partial(sender.publish, "news", "joined")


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


async def test_a_dataclass_needs_no_valid_annotations(publish, broker):
    note = make_dataclass("Note", [("tags", "a list of words")])
    await publish(note(["a"]))
    assert broker.sent == [{"tags": ["a"]}]


async def test_an_event_is_reduced_to_its_declared_fields(publish, broker, row):
    await publish(Joined(Account(**ANN, secret="private")))
    await publish(Joined(row))
    assert broker.sent == [{"member": ANN}] * 2


@event("member.left")
@pydantic.dataclasses.dataclass
class Left:
    member: PublicMember | Card = pydantic.Field(alias="who")


async def test_a_pydantic_dataclass_event_is_reduced_and_keeps_its_keys(publish, broker):
    await publish(Left(who=SqlmodelMember(**ANN, secret="private")))
    await publish(Left(who=Account(**ANN, secret="private")))
    assert broker.sent == [{"member": ANN}] * 2


async def test_an_event_is_reduced_inside_other_data(publish, broker, row):
    class Batch(msgspec.Struct, frozen=True, tag=True, rename="camel"):
        first_event: object

    joined = Joined(Account(**ANN, secret="private"))
    data = [{"a": (joined,)}, Box(Joined(row)), Batch(joined), Card(**ANN)]
    await publish(data)
    sent = {"member": ANN}
    batch = {"type": "Batch", "firstEvent": sent}
    assert broker.sent == [[{"a": [sent]}, {"content": sent}, batch, ANN]]
    assert data[0]["a"][0] is data[2].first_event is joined


async def test_a_row_is_refused_in_a_field_that_chooses_nothing(publish, broker, row):
    for data in (
        Noted(Card(**ANN), row),
        [Noted(Card(**ANN), Joined(row))],
        Tagged(details={"members": [row]}),
        Page(items=[row]),
        Page(author=row),
        Page[Page](items=[Page(items=[Box(row)])]),
        Page[SqlmodelMember](items=[SqlmodelMember(**ANN, secret="private")]),
        pydantic.RootModel[list]([row]),
        pydantic.RootModel[PublicMember | dict]({"member": row}),
    ):
        with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
            await publish(data)
    assert not broker.sent


async def test_a_row_is_refused_where_a_subclass_keeps_its_fields(publish, broker):
    class Team(pydantic.BaseModel):
        members: list[pydantic.SerializeAsAny[PublicMember]]

    with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
        await publish(Team(members=[SqlmodelMember(**ANN, secret="private")]))
    await publish(Team(members=[PublicMember(**ANN)]))
    assert broker.sent == [{"members": [ANN]}]


async def test_a_row_is_refused_in_a_computed_field_of_its_type(publish, broker):
    row = SqlmodelMember(**ANN, secret="private")
    calls = []

    class Team(pydantic.BaseModel):
        @pydantic.computed_field
        def owner(self) -> PublicMember:
            calls.append("owner")
            return row

    class Club(Team):
        @pydantic.computed_field
        def members(self) -> list[SqlmodelMember]:
            return [row]

    await publish(Team())
    assert calls == ["owner"]
    with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
        await publish(Club())
    assert broker.sent == [{"owner": ANN}]


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (Any, lambda row: row),
        (object, lambda row: row),
        (dict, lambda row: {"owner": row}),
        (list, lambda row: [row]),
        (tuple, lambda row: (row,)),
        (Page, lambda row: Page(items=[row])),
    ],
)
async def test_a_row_is_refused_in_an_untyped_computed_field(broker, row, hint, wrap):
    @event("member.listed")
    class Listed(pydantic.BaseModel):
        member: Any = None

        @pydantic.computed_field
        def owner(self) -> hint:
            return wrap(self.member or row)

    routes = [{"pattern": "member.listed", "transports": ["live"], "channel": "news"}]
    async with Gateway(broker) as gateway:
        with pytest.raises(InvalidEvent, match=REFUSAL):
            await gateway.publish("news", "listed", Listed())
        await gateway.publish("news", "listed", Listed(member="Ann"))
        async with EventBus(routes=routes, transports=[LiveTransport(gateway)]) as bus:
            await bus.publish(Listed())  # the bus sends no computed field
    assert "Ann" in str(broker.sent[0]["owner"])
    assert broker.sent[1:] == [{"member": None}]


async def test_a_serializer_of_all_fields_chooses_what_a_row_sends(publish, broker):
    class Team(pydantic.BaseModel):
        owner: SqlmodelMember

        @pydantic.field_serializer("*")
        def get_id(self, row):
            return row.id

    await publish(Team(owner=SqlmodelMember(**ANN, secret="private")))
    assert broker.sent == [{"owner": 1}]


async def test_a_row_is_refused_in_meta(publish, broker, row):
    with pytest.raises((InvalidEvent, TypeError), match=REFUSAL):
        await publish("Ann", meta={"member": row})
    assert not broker.sent


def test_a_channel_withholds_a_row_in_meta(row):
    channel = Channel()
    for data in "Ann", ANN:
        assert not channel.publish("joined", data, meta={"member": row}).serializable
    sent = channel.publish("joined", meta={"cause": Joined(row)}).to_json()
    assert json.loads(sent)["_meta"]["cause"] == {"member": ANN}


async def test_a_deeply_nested_event_is_not_sent_whole():
    data = Joined(Account(**ANN, secret="private"))
    for _ in range(sys.getrecursionlimit()):
        data = [data]
    assert b"private" not in Channel().publish("joined", data).to_json()


async def test_a_dict_may_grow_while_it_is_searched(publish, broker):
    @dataclass
    class Job:
        result: object

        def __getattribute__(self, name):
            if name == "result":
                jobs[f"job{len(jobs)}"] = None  # as another thread could
            return super().__getattribute__(name)

    jobs = {"first": Job(Joined(Card(**ANN)))}
    await publish(jobs)
    assert broker.sent[0]["first"] == {"result": {"member": ANN}}


type Members = list[PublicMember | Members]


async def test_a_row_is_accepted_where_a_model_chooses_its_fields(publish, broker):
    class Team(pydantic.BaseModel):
        members: Members
        details: dict[str, Any]
        owner: SqlmodelMember
        guest: Annotated[SqlmodelMember, pydantic.PlainSerializer(lambda row: row.id)] | None
        source: Any = pydantic.Field(exclude=True)
        old: int = pydantic.Field(default=0, deprecated=True)

        @pydantic.field_serializer("owner")
        def name_owner(self, owner):
            return owner.name

    row = SqlmodelMember(**ANN, secret="private")
    await publish(Team(members=[row], details=ANN, owner=row, guest=row, source=row))
    await publish(Page[PublicMember](items=[row]))
    await publish(Noted(row, ANN))
    assert broker.sent == [
        {"members": [ANN], "details": ANN, "owner": "Ann", "guest": 1, "old": 0},
        {"items": [ANN]},
        {"member": ANN, "details": ANN},
    ]


@pytest.mark.parametrize("method", ["publish", "publish_threadsafe"])
async def test_a_channel_withholds_a_row_from_clients_and_says_why(row, method):
    reports = []
    channel = Channel(on_diagnostic=lambda _, data: reports.append(data))
    async with channel.subscribe() as subscription:
        getattr(channel, method)("joined", {"member": row})
        getattr(channel, method)("joined", [Joined(row)])
        first = await anext(subscription)
        second = await anext(subscription)
    assert first.data["member"] is row
    assert json.loads(first.to_json())["type"] == "event_unserializable"
    assert json.loads(second.to_json())["data"] == [{"member": ANN}]
    assert [REFUSAL in report["reason"] for report in reports] == [True]


async def test_a_run_fails_at_a_row(row, caplog):
    async with node() as runs:
        run = await runs.start("key", script([Joined(row)], {"member": row}), user=1)
        items, failure = await read(run)
    assert items == [[{"member": ANN}]]
    assert failure is not None
    assert REFUSAL in caplog.text


async def test_a_snapshot_refuses_a_row(broker, row):
    async with Gateway(broker) as gateway:
        with pytest.raises(InvalidEvent, match=REFUSAL):
            await gateway.put_snapshot("news", {"members": [row]})


async def test_an_event_whose_fields_cannot_be_chosen_is_invalid(broker):
    async with Gateway(broker) as gateway:
        with pytest.raises(InvalidEvent, match=r"\$\.member"):
            await gateway.publish("news", "joined", Joined({"secret": "private"}))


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
        with pytest.raises(UnknownPayload, match=REFUSAL):
            live.publish(connection, "news", "joined", Noted(row, row))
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
    routes.append({**routes[0], "pattern": "member.noted"})
    async with Gateway(broker) as gateway:
        bus = EventBus(routes=routes, transports=[LiveTransport(gateway)])
        async with bus:
            with pytest.raises(UnknownPayload, match=REFUSAL):
                await bus.publish(RawEvent("shown.member", row))
            with pytest.raises(UnknownPayload, match=REFUSAL):
                await bus.publish(Noted(row, row))
            await bus.publish(RawEvent("internal.member", row))
            await bus.publish(Tagged(details={"member": row}))
            assert not broker.sent
            await bus.publish(Noted(row))
            await bus.publish(RawEvent("shown.members", [Joined(row), Left(who=Card(**ANN))]))
    assert broker.sent == [{"member": ANN, "details": None}, [{"member": ANN}] * 2]


async def test_a_protocols_run_fails_at_a_row(row, caplog):
    async with node() as runs:
        source = script({"type": "data-member", "data": row})
        items, failure = await read(await ai_sdk.start(runs, "chat", source, user=1))
    assert "private" not in str(items)
    assert failure is not None
    assert REFUSAL in caplog.text
