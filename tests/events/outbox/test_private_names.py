"""The event bus with a SQLAlchemy that has renamed `Session._flushing`."""

import subprocess
import sys

import pytest

from tests.events.outbox.support import sql, sqlite_only

# In its own process, because `Live` adds global listeners that make the flag unnecessary.
PROGRAM = """
import sys

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.events.outbox.support import item, make_bus, sync_engine

url, flag = sys.argv[1:]

class Base(DeclarativeBase):
    pass

class Order(Base):
    __tablename__ = "orders"
    id: Mapped[int] = mapped_column(primary_key=True)

class FutureSession(Session):
    def __getattribute__(self, name):
        if name == "_flushing" and flag == "renamed":
            if not sys._getframe(1).f_globals["__name__"].startswith("sqlalchemy."):
                raise AttributeError(name)
        return super().__getattribute__(name)

engine = sync_engine(url)
Base.metadata.create_all(engine)
bus = make_bus(url)
for key in "committed", "rolled-back":
    with FutureSession(engine) as session:
        @sa.event.listens_for(session, "after_flush_postexec")
        def publish_in_flush(*_):
            if not session.info.get("published"):
                session.info["published"] = True
                session.add(Order())
                bus.publish_sync(item(0), key=f"{key} in flush", tx=session)

        session.add(Order())
        session.flush()
        bus.publish_sync(item(0), key=key, tx=session)
        if key == "committed":
            session.commit()
"""


@sqlite_only
@pytest.mark.slow
@pytest.mark.parametrize(("flag", "warnings"), [("present", 0), ("renamed", 1)])
async def test_a_missing_flag_warns_once_and_loses_nothing(url, flag, warnings, pytestconfig):
    done = subprocess.run(  # noqa: ASYNC221
        [sys.executable, "-c", PROGRAM, url, flag],
        cwd=pytestconfig.rootpath,
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert done.stderr.count("no longer has Session._flushing") == warnings
    keys = await sql(url, "SELECT event_key FROM tidegate_outbox ORDER BY id")
    assert keys == [(b"committed in flush",), (b"committed",)]
