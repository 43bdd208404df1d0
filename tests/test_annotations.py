"""Annotations that name a ``TYPE_CHECKING`` import or a later class.

Each program runs with ``from __future__ import annotations``, and also without.
"""

import sys
from types import ModuleType

import pytest
import sqlalchemy as sa

from tests.live.helpers import read_stream
from tests.queries.query_clients import receive, serve
from tidegate import EventBus, Gateway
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
from tidegate.gateway.brokers.memory import MemoryBroker

class Transport(MemoryTransport):
    def bind(self, bus: BusContext) -> None:
        self.is_bound = True

class Broker(MemoryBroker):
    def open_cluster_stores(self, address: Missing) -> Missing:
        raise AssertionError("This is not the hook.")
"""


async def test_the_hooks_of_transports_and_brokers_are_found(run):
    program = run(HOOKS)
    transport = program.Transport()
    async with EventBus(transports=[transport]) as bus, Gateway(program.Broker()) as gateway:
        await bus.publish(RawEvent("order.paid", 7))
        await gateway.publish("news", "said")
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


@pytest.mark.parametrize(
    ("annotation", "value", "expected", "warns"),
    [
        ("list[Public]", [ROW], [ANN], False),
        ("Sequence[Public]", [ROW], [ANN], False),
        ("QuerySet[Public]", [ROW], [ANN], False),
        ("Annotated[list[Public], pydantic.AfterValidator(lambda _: [])]", [ROW], [], False),
        ("list[Missing]", [ROW], [ROW], True),
        ("tidegate.absent.Model", ROW, ROW, True),
        ("Team", {"owner": ROW, "other": 1}, {"owner": ANN}, True),
        ("Keys", {"owner": ROW, "other": 1}, {"owner": ANN}, True),
        ("Struct", {"owner": ROW, "other": 1}, {"owner": ANN}, True),
        ("Computed", ROW, {"id": 1, "name": "***", "label": "member"}, True),
    ],
)
def test_a_return_annotation_filters_or_warns(evaluate, caplog, annotation, value, expected, warns):
    source = f"def read(key: int, session: Session = None) -> {annotation}:\n    return value\n"
    assert evaluate(source, value) == expected
    assert ("Missing in its" in caplog.text or "absent.Model in its" in caplog.text) == warns


DECORATED = """
def with_session(function):
    @functools.wraps(function)
    def wrapper(key: Missing):
        return function(key, None)
    return wrapper

@with_session
@live.query("list:{key}")
def read(key: Missing, session: Session) -> Later: ...

class Later: ...
"""


def test_a_decorator_above_a_query_can_be_bound(run):
    program = run(
        "import sqlalchemy\nlive = Live(sqlalchemy.create_engine('sqlite://'))" + DECORATED
    )
    assert [*program.read.bind(7).channels] == ["list:7"]
