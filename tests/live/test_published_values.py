"""Published data is reduced to its declared fields, and a harmless value is never refused."""

import cProfile
import json
from collections import OrderedDict, deque
from collections.abc import Generator, Iterable, Mapping, Sequence
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, NamedTuple, TypedDict

import pydantic
import pytest
import sqlalchemy as sa

from tests.runs.support import node, read, script
from tidegate import Channel, EventBus, Live, event
from tidegate.errors import PayloadTooLarge, UnknownPayload
from tidegate.events import RawEvent
from tidegate.integrations import ai_sdk

pytestmark = pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")

ANN = {"name": "Ann"}
ROW = ANN | {"secret": "private"}


class Public(pydantic.BaseModel):
    name: str


class Private(Public):
    secret: str


class Stranger(pydantic.BaseModel):
    name: str
    secret: str


class Bot(pydantic.BaseModel):
    version: int


@dataclass
class Card:
    name: str


@dataclass
class Account(Card):
    secret: str


@dataclass
class Wallet:
    owner: Public


class Keys(TypedDict):
    owner: Public


class Pair(NamedTuple):
    details: dict
    owner: Public


class Team(pydantic.BaseModel):
    owner: Public | None = None


class Login(pydantic.BaseModel):
    name: str
    token: pydantic.SecretStr | None = None
    note: str = pydantic.Field("", exclude=True)
    email: str = ""
    manager: Public | None = None

    @pydantic.field_serializer("email")
    def mask(self, email):
        return email[:1]


@dataclass
class Page[T]:
    item: T


class Post(pydantic.BaseModel):
    author: Author


class Author(pydantic.BaseModel):
    name: str


type Members = list[Public]
type Reference[T] = int
ACCOUNT = Private(**ROW)
ASSIGNED = Team.model_construct(owner=ROW)


def publish(data):
    return json.loads(Channel().publish("changed", data).to_json())["data"]


def assign(hint, value):
    return pydantic.create_model("Holder", value=hint).model_construct(value=value)


@pytest.mark.parametrize(
    ("hint", "value", "expected"),
    [
        (Public, ROW, ANN),
        (Public | None, OrderedDict(ROW), ANN),
        (Bot | Public, ROW, ANN),
        (Card, ROW, ANN),
        (Members, [ROW, ACCOUNT], [ANN, ANN]),
        (list[Public], (ACCOUNT,), [ANN]),
        (list[Card], (Account(**ROW),), [ANN]),
        (list[Public], iter([ACCOUNT]), [ANN]),
        (list[Public] | dict[str, Any], [ROW], [ANN]),
        (tuple[Public, ...], [ACCOUNT], [ANN]),
        (deque[Public], [ACCOUNT], [ANN]),
        (set[Public], [ACCOUNT], [ANN]),
        (Sequence[Public], (ROW,), [ANN]),
        (Iterable[Public], [ROW, ACCOUNT], [ANN, ANN]),
        (dict[str, Public], {"a": ROW}, {"a": ANN}),
        (Mapping[str, Public], frozendict(a=ACCOUNT), {"a": ANN}),
        (Keys, {"owner": ROW}, {"owner": ANN}),
        (Pair, Pair(ROW, ROW), [ROW, ANN]),
        (Wallet, Wallet(ROW), {"owner": ANN}),
        (pydantic.RootModel[Members], [ROW], [ANN]),
        (Team, {"owner": ROW}, {"owner": ANN}),
        (list[Team], [ASSIGNED], [{"owner": ANN}]),
        (dict[str, Any], {"team": ASSIGNED}, {"team": {"owner": ANN}}),
        (pydantic.SerializeAsAny[pydantic.BaseModel], ASSIGNED, {"owner": ANN}),
        (Public, [ACCOUNT], [ANN]),
        (Generator[Public], (member for member in [ACCOUNT]), [ANN]),
        (Page[Public], Page(ROW), {"item": ANN}),
        (Post, Post.model_construct(author=ROW), {"author": ANN}),
        (pydantic.RootModel[Members], [ROW | {"name": None}], [{"name": None}]),
        (Login, {"name": "Ann", "email": 5, "token": "a"}, ANN),
        (Public, Stranger(**ROW), ANN),
        (Public | Bot, Stranger(**ROW), ANN),
        (Card, Stranger(**ROW), ANN),
        (Public | Bot, Private.model_construct(name=5, secret="private"), {"name": 5}),
        (Login, ROW, ANN | {"token": None, "email": "", "manager": None}),
        (
            Login,
            {
                "name": None,
                "token": "a",
                "note": "b",
                "email": "cat",
                "manager": ACCOUNT,
                "other": 1,
            },
            {"name": None, "email": "c", "manager": ANN},
        ),
    ],
)
def test_an_assigned_value_sends_only_the_declared_fields(hint, value, expected):
    holder = assign(hint, value)
    assert publish(holder) == {"value": expected}
    assert holder.value is value


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Public | dict[str, str], ROW),
        (Public | pydantic.JsonValue, ROW),
        (Annotated[Public, pydantic.PlainSerializer(lambda row: row)], ROW),
        (Public | Keys, {"owner": ANN}),
        (Reference[Public], 7),
        (Any, [ROW]),
    ],
)
def test_a_value_that_its_annotation_allows_is_sent_whole(hint, value):
    assert publish(assign(hint, value)) == {"value": value}


def test_a_type_variable_allows_any_dict():
    class Reply[T](pydantic.BaseModel):
        body: Bot | T

    assert publish(Reply(body=ROW)) == {"body": ROW}


def test_only_an_assigned_dict_is_validated():
    class Price(pydantic.BaseModel):
        cents: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]

    prices = assign(list[Price], (Price(cents=1), {"cents": 2}))
    assert publish(prices) == {"value": [{"cents": 100}, {"cents": 200}]}


def test_a_serializer_may_cut_a_cycle():
    class Node(pydantic.BaseModel):
        parent: Node | None = None

        @pydantic.field_serializer("parent", mode="wrap")
        def cut(self, parent, handler):
            return None if parent is self else handler(parent)

    root = Node()
    root.parent = root
    assert publish(root) == {"parent": None}


def test_a_graph_that_a_serializer_cuts_is_visited_once():
    class Member(pydantic.BaseModel):
        friends: list[Member] = []

        @pydantic.field_serializer("friends", mode="wrap")
        def count(self, friends, _):
            return len(friends)

    members = [Member() for _ in range(30)]
    for member in members:
        member.friends.extend(members)
    assert publish(members[0]) == {"friends": 30}


class Block(TypedDict):
    text: str


class Quote(TypedDict):
    content: Iterable[Block]


class Link(TypedDict):
    content: list[Keys]


class Message(TypedDict):
    content: str | Iterable[Block | Quote | Link]


@event("chat.saved")
class Chat(pydantic.BaseModel):
    messages: list[Message]


async def test_an_iterable_in_a_union_keeps_its_items():
    quote = {"content": [{"text": "Quoted"}]}
    chat = {"messages": [{"content": "Hi"}, {"content": [{"text": "Hello"}, quote]}]}
    assert publish(Chat(**chat)) == chat
    received = []
    async with EventBus() as bus:

        @bus.on("chat.saved")
        async def keep(data: dict):
            received.append(data)

        await bus.publish(Chat(**chat))
    assert received == [chat]


async def test_a_protocols_chunk_sends_only_the_declared_fields():
    chunk = pydantic.create_model("Chunk", type=str, data=Public)
    async with node() as runs:
        source = script(chunk.model_construct(type="data-member", data=ROW))
        items, failure = await read(await ai_sdk.start(runs, "chat", source, user=1))
    assert failure is None
    assert "Ann" in str(items)
    assert "private" not in str(items)


@event("training.stepped")
@dataclass
class Step:
    loss: float
    member: Card | None = None


@event("training.joined")
@pydantic.dataclasses.dataclass
class Joined:
    member: Public


def test_a_pydantic_dataclass_event_filters_an_assigned_dict():
    joined = Joined(Public(**ANN))
    joined.member = ROW
    assert publish(joined) == {"member": ANN}


@pytest.mark.parametrize(("loss", "sent"), [(float("nan"), None), (None, None), (Decimal(1), "1")])
async def test_only_a_handler_needs_values_of_the_declared_types(tmp_path, loss, sent):
    step = Step(loss, Card(**ANN))
    assert publish([step]) == [{"loss": sent, "member": ANN}]

    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        live.publish(connection, "training", "stepped", step)
    engine.dispose()

    async with EventBus() as bus:
        for published in step, RawEvent("training.ended", {"steps": [step]}):
            with pytest.raises(UnknownPayload):
                await bus.publish(published)


def test_a_null_may_stand_beside_a_generic_class_or_a_dict_with_declared_keys():
    @event("training.paged")
    @dataclass
    class Paged:
        page: Page[Card]
        step: Step

    sent = publish(Paged(Page(Card(**ANN)), Step(None, ANN)))
    assert sent == {"page": {"item": ANN}, "step": {"loss": None, "member": ANN}}
    assert publish(Paged(Page(Account(**ROW)), Step(float("nan"), Account(**ROW)))) == sent


@pytest.mark.parametrize("member", [Account(**ROW), ROW, [Account(**ROW)]])
def test_a_value_of_another_type_lets_no_undeclared_field_pass(member):
    assert "private" not in str(publish(Step(None, member)))


def count_calls(profile):
    return sum(entry.callcount for entry in profile.getstats())


def test_the_work_for_a_nested_event_grows_with_its_depth():
    calls = []
    for depth in 20, 200:
        data = Step(1.5)
        for _ in range(depth):
            data = {"reply": data}
        with cProfile.Profile() as profile:
            sent = publish(data)
        assert "1.5" in str(sent)
        calls.append(count_calls(profile))
    assert calls[1] < 20 * calls[0]


@event("training.logged")
class Logged(pydantic.BaseModel):
    lines: list[Bot | Public]


@event("training.plotted")
@dataclass
class Plotted:
    points: list[float | None]


@pytest.mark.parametrize(
    "build",
    [
        lambda count: Logged(lines=[Public(**ANN)] * count),
        lambda count: Plotted([10**12, None] * count),
        lambda count: RawEvent("training.ended", [(10**12, None)] * count),
    ],
)
async def test_an_oversized_event_is_refused_before_its_values_are_compared(build):
    async with EventBus() as bus:
        await bus.publish(build(1))
        oversized = build(100_000)
        with cProfile.Profile() as profile, pytest.raises(PayloadTooLarge):
            await bus.publish(oversized)
    assert count_calls(profile) < 10_000


async def test_an_undeclared_field_does_not_count_as_size():
    step = Step(1.5, Account("Ann", "private" * 200_000))
    async with EventBus() as bus:
        assert (await bus.publish(step))[0].accepted
    assert publish(step) == {"loss": 1.5, "member": ANN}
