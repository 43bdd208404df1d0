"""Annotations that name a ``TYPE_CHECKING`` import or a later class.

Each program runs with ``from __future__ import annotations``, and also without.
"""

import sys
from types import ModuleType

import pytest
import sqlalchemy as sa

from tests.live.helpers import read_stream
from tests.queries.query_clients import receive, serve
from tidegate import EventBus, bind
from tidegate.errors import ConfigError
from tidegate.events import RawEvent

pytestmark = [pytest.mark.anyio, pytest.mark.slow]

FUTURE = "from __future__ import annotations\n"
HEADERS = {"future": FUTURE, "deferred": ""}
ANN = {"id": 1, "name": "Ann"}
ROW = ANN | {"secret": "private"}

IMPORTS = """
import dataclasses, functools, typing
from typing import TYPE_CHECKING, Annotated, NotRequired, TypedDict
import msgspec, pydantic
import tidegate
from tidegate import Live, event

if TYPE_CHECKING:
    from collections.abc import Sequence
    from elsewhere import BusContext, Envelope, Missing, QuerySet, Session
"""


@pytest.fixture(params=HEADERS)
def run(request, monkeypatch):
    def run(source, **names):
        module = ModuleType("program")
        monkeypatch.setitem(sys.modules, "program", module)
        vars(module).update(names)
        exec(HEADERS[request.param] + IMPORTS + source, vars(module))
        return module

    return run


HANDLERS = """
@event("deferred.joined")
class Joined(msgspec.Struct):
    name: str

def logged(function):
    @functools.wraps(function)
    async def wrapper(*args, **kwargs):
        await function(*args, **kwargs)
    return wrapper

@bus.on(Joined)
async def both(envelope: Envelope[Joined], joined: Joined) -> Missing:
    calls.append((envelope.type, joined.name))

@bus.on(Joined)
def in_thread(joined: Later, envelope: Envelope | None = None):
    calls.append((envelope.type, joined.name))

@bus.on(Joined)
@logged
async def decorated(joined: "Joined", *, envelope: tidegate.absent.Envelope):
    calls.append((envelope.type, joined.name))

class Handlers:
    async def __call__(self, envelope: Envelope, joined: list[Missing]):
        calls.append((envelope.type, joined.name))

    async def method(self, session: Session, envelope: Envelope):
        calls.append((envelope.type, envelope.payload.name))

bus.on(Joined)(Handlers())
bus.on(Joined)(functools.partial(Handlers().method, None))

class Later: ...
"""


async def test_handlers_get_their_arguments(run):
    program = run(HANDLERS, bus=EventBus(), calls=[])
    async with program.bus:
        await program.bus.publish(program.Joined("Ann"))
    assert program.calls == [("deferred.joined", "Ann")] * 5


HOOKS = """
from tidegate.events.transports import MemoryTransport

class Transport(MemoryTransport):
    def bind(self, bus: BusContext) -> None:
        self.is_bound = True
"""


async def test_the_hook_of_a_transport_is_found(run):
    program = run(HOOKS)
    transport = program.Transport()
    async with EventBus(transports=[transport]) as bus:
        await bus.publish(RawEvent("order.paid", 7))
    assert transport.is_bound


MODELS = """
@dataclasses.dataclass
class Team:
    owner: Public
    note: Missing = None

class Keys(TypedDict):
    owner: Public
    note: NotRequired[Missing]

class Struct(msgspec.Struct):
    owner: Public
    note: Missing = None

class Public(pydantic.BaseModel):
    id: int
    name: str

@dataclasses.dataclass
class Page[T]:
    items: list[T]

type Unknown = list[Missing]

class Computed(Public):
    _session: Session | None = None

    @pydantic.computed_field(return_type=str)
    def label(self) -> Missing:
        return "member"

    @pydantic.field_serializer("name")
    def hide(self, name):
        return "***"
"""


@pytest.fixture
def evaluate(run, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")

    def evaluate(source, value):
        # `serve` declares the query after the program has run, so declare it in time too.
        live = "Live(engine, broker='memory:').query('news')(read)\n"
        program = run(source + live + MODELS, value=value, engine=engine)
        with serve(engine, program.read) as site, read_stream(f"{site.url}/1") as frames:
            return receive(frames)

    yield evaluate
    engine.dispose()


def declare(annotation):
    return f"def read(key: int, session: Session = None) -> {annotation}:\n    return value\n"


@pytest.mark.parametrize(
    ("annotation", "value", "expected"),
    [
        ("list[Public]", [ROW], [ANN]),
        ("list['Public']", [ROW], [ANN]),
        ("Page[Public]", {"items": [ROW]}, {"items": [ANN]}),
        ("Annotated[list[Public], pydantic.AfterValidator(lambda _: [])]", [ROW], []),
        ("Computed", ROW, {"id": 1, "name": "***", "label": "member"}),
    ],
)
def test_a_return_annotation_may_name_a_later_class(evaluate, annotation, value, expected):
    assert evaluate(declare(annotation), value) == expected


@pytest.mark.parametrize(
    "annotation",
    [
        "Sequence[Public]",
        "QuerySet[Public]",
        "list[Missing]",
        "tidegate.absent.Model",
        "Team",
        "Keys",
        "Struct",
        "Unknown",
    ],
)
def test_an_unresolved_return_annotation_is_refused(run, annotation):
    program = run("@Live.query('news')\n" + declare(annotation) + MODELS)
    with pytest.raises(ConfigError, match=r"cannot be resolved.*outside TYPE_CHECKING"):
        bind(program.read, 1)


LATER_MODEL = """
class Roster(pydantic.BaseModel):
    members: list[Public]

@Live.query("news", response_model=Roster)
def read():
    return {"members": [row]}
"""


def test_a_response_model_may_name_a_later_class(run):
    with pytest.raises(ConfigError, match="'Public' is not defined"):
        bind(run(LATER_MODEL, row=ROW).read)
    assert bind(run(LATER_MODEL + MODELS, row=ROW).read).channels == ("news",)


DECORATED = """
def with_session(function):
    @functools.wraps(function)
    def wrapper(key: Missing):
        return function(key, None)
    return wrapper

@with_session
@live.query("list:{key}")
def read(key: Missing, session: Session) -> Later: ...

class Later(TypedDict): ...
"""


def test_a_decorator_above_a_query_can_be_bound(run):
    program = run(
        "import sqlalchemy\nlive = Live(sqlalchemy.create_engine('sqlite://'))" + DECORATED
    )
    assert [*bind(program.read, 7).channels] == ["list:7"]
