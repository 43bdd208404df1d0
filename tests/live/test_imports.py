"""A process imports only the parts of Tidegate, and the drivers, that it uses."""

import subprocess
import sys

import pytest

MODELS = """
import sys
import sqlalchemy as sa
from sqlalchemy import orm
from tidegate import Live

class Base(orm.DeclarativeBase):
    pass

class Note(Base):
    __tablename__ = "notes"
    id = sa.Column(sa.Integer, primary_key=True)

engine = sa.create_engine("sqlite:///" + sys.argv[1])
live = Live(engine)
live.watch(Note, "notes")
Base.metadata.create_all(engine)

def write():
    with orm.Session(engine) as session, session.begin():
        session.add(Note())
"""

SERVE = """
import asyncio
from starlette.applications import Starlette

app = Starlette()
live.channels(app)(lambda request: ["notes"])

async def serve():
    async with app.router.lifespan_context(app), live.gateway.subscribe("notes") as events:
        await asyncio.to_thread(write)
        async for event in events:
            if event.type == "note.created":
                return

asyncio.run(asyncio.wait_for(serve(), 60))
"""

OTHER_BACKENDS = {
    "asyncpg",
    "nats",
    "redis",
    "tidegate.backends.postgres.shared",
    "tidegate.gateway.brokers.postgres",
}
SERVING = {"tidegate.events.bus", "tidegate.gateway.node", "tidegate.stream", "starlette"}


@pytest.mark.parametrize(
    ("program", "unused"),
    [
        pytest.param("write()", OTHER_BACKENDS | SERVING, id="writer"),
        pytest.param(SERVE, OTHER_BACKENDS | {"tidegate.runs"}, id="server"),
    ],
)
def test_an_application_on_sqlite_loads_only_what_it_uses(tmp_path, program, unused):
    code = f"{MODELS}\n{program}\nprint(*sys.modules)"
    command = [sys.executable, "-c", code, str(tmp_path / "app.db")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    assert unused & set(done.stdout.split()) == set()
