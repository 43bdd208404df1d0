"""Programs that use `lazy import`, or run with `-X lazy_imports=all`."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

ALL_LAZY = ("-X", "lazy_imports=all")
KINDS = """
import enum, msgspec
from tidegate import event

class Color(enum.Enum):
    RED = "red"

@event("order.placed")
class Placed(msgspec.Struct):
    number: int
"""
ANNOTATED = """
import asyncio, dataclasses, msgspec, pydantic
from tidegate import EventBus, event
lazy from tidegate.events import Envelope as Letter
lazy from kinds import Color, Placed

@event("order.painted")
{declaration}:
    color: Color

bus = EventBus()

@bus.on("order.placed")
async def note(letter: Letter[Placed], placed: Placed) -> NeverImported:
    print(letter.type, placed)
    await bus.publish(Painted(color=Color.RED))

@bus.on(Painted)
def paint(painted: Painted):
    print(painted.color)

async def main():
    async with bus:
        await bus.publish(Placed(1))

asyncio.run(main())
"""
DJANGO = """
import django
from django.conf import settings
database = dict(ENGINE="django.db.backends.sqlite3", NAME=":memory:")
settings.configure(DATABASES=dict(default=database))
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that returns a program's output, and the last line of its errors."""

    def run_program(code, *options, **modules):
        for name, source in (modules | {"main": code}).items():
            (tmp_path / f"{name}.py").write_text(source)
        command = [sys.executable, *options, "main.py"]
        done = subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
        )
        return done.stdout + done.stderr.strip().rpartition("\n")[2]

    return run_program


@pytest.mark.parametrize(
    ("header", "declaration", "options"),
    [
        ("", "class Painted(msgspec.Struct)", ()),
        ("", "class Painted(msgspec.Struct)", ALL_LAZY),
        ("from __future__ import annotations", "class Painted(msgspec.Struct)", ()),
        ("from __future__ import annotations", "class Painted(pydantic.BaseModel)", ()),
        ("from __future__ import annotations", "@dataclasses.dataclass\nclass Painted", ()),
    ],
)
def test_annotations_name_lazily_imported_classes(run, header, declaration, options):
    code = header + ANNOTATED.format(declaration=declaration)
    assert run(code, *options, kinds=KINDS) == "order.placed Placed(number=1)\nColor.RED\n"


@pytest.mark.parametrize(
    ("missing", "module", "extra"),
    [
        ("greenlet", "tidegate.live.live", "fastapi"),
        ("sqlalchemy", "tidegate.events.sql", "sql"),
        ("sqlalchemy", "tidegate.events.inbox", "sql"),
        ("sqlalchemy", "tidegate.django.service", "live"),
        ("asyncpg", "tidegate.gateway.brokers.postgres", "postgres"),
        ("redis", "tidegate.events.transports.redis_stream", "redis"),
        ("hiredis", "tidegate.events.transports.redis_stream", "redis"),
        ("nats", "tidegate.backends.nats.connection", "nats"),
        ("prometheus_client", "tidegate.metrics", "server"),
        ("starlette", "tidegate.stream", "server"),
        ("starlette", "tidegate.sessions", "server"),
        ("uvicorn", "tidegate.server", "server"),
        ("django", "tidegate.django", "django"),
    ],
)
def test_a_missing_extra_is_named_if_all_imports_are_lazy(run, missing, module, extra):
    code = f"import importlib, sys; sys.modules[{missing!r}] = None\n"
    code += f"importlib.import_module({module!r})"
    assert run(code, *ALL_LAZY).endswith(f"pip install 'tidegate[{extra}]'")


@pytest.mark.parametrize(
    ("statement", "freeze"),
    [
        ("lazy import freezegun", "freezegun.freeze_time"),
        ("lazy from freezegun import freeze_time", "freeze_time"),
        ("lazy from freezegun.api import freeze_time", "freeze_time"),
    ],
)
def test_timers_run_if_freezegun_loads_after_the_start(run, statement, freeze):
    code = f"""
import asyncio, faulthandler
from tidegate import EventBus
{statement}

async def main():
    async with EventBus():
        await asyncio.sleep(0.01)
        with {freeze}("2020-01-01"):
            await asyncio.sleep(0.01)
    print("woke")

faulthandler.dump_traceback_later(30, exit=True)
asyncio.run(main())
"""
    assert run(code) == "woke\n"


def test_assert_watched_sees_sqlalchemy_that_its_block_imports(run):
    models = """
import sqlalchemy as sa
from sqlalchemy import orm

class Base(orm.DeclarativeBase):
    pass

class Card(Base):
    __tablename__ = "card"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

def read():
    engine = sa.create_engine("sqlite://")
    Base.metadata.create_all(engine)
    with orm.Session(engine) as session:
        session.scalars(sa.select(Card)).all()
"""
    code = """
from tidegate.testing import assert_watched
lazy import models
try:
    with assert_watched():
        models.read()
except AssertionError as error:
    print(error)
"""
    assert "Card" in run(code, models=models)


def test_assert_watched_accepts_a_block_that_only_imports_django(run):
    code = "from tidegate.testing import assert_watched\nwith assert_watched(): import project"
    assert run(code, project=DJANGO + "import django.apps, django.db") == ""


def test_assert_watched_refuses_a_block_that_sets_up_django(run):
    code = "from tidegate.testing import assert_watched\nwith assert_watched(): import project"
    assert run(code, project=DJANGO + "django.setup()").endswith(
        "Call django.setup() before the block."
    )
