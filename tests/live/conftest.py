"""A small application's models, on each database."""

from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.live.helpers import sync_url
from tidegate import Live
from tidegate.live.service import LiveService


@pytest.fixture
def models():
    """New classes for each test, because a watch lasts as long as its class."""

    class Base(DeclarativeBase):
        pass

    class User(Base):
        __tablename__ = "users"
        id: Mapped[int] = mapped_column(primary_key=True)
        items = relationship("Item", back_populates="owner")

    class Item(Base):
        __tablename__ = "items"
        id: Mapped[int] = mapped_column(primary_key=True)
        owner_id: Mapped[int | None] = mapped_column(sa.ForeignKey("users.id"))
        title: Mapped[str] = mapped_column(sa.String(50), default="")
        owner = relationship(User, back_populates="items")

    return SimpleNamespace(Base=Base, User=User, Item=Item)


@pytest.fixture
def engine(database_url):
    engine = sa.create_engine(sync_url(database_url))
    if engine.dialect.name == "sqlite":
        # sqlite3 begins a transaction only at the first write, so a savepoint would commit.
        @sa.event.listens_for(engine, "savepoint")
        def begin(connection, _):
            if not connection.connection.in_transaction:
                connection.exec_driver_sql("BEGIN")

        sa.event.listen(
            engine, "connect", lambda connection, _: connection.execute("PRAGMA foreign_keys = ON")
        )

    yield engine
    engine.dispose()


@pytest.fixture
def live(engine, models):
    """Watches `Item`, in a database that has the users 1 and 2."""
    live = Live(engine)
    live.watch(models.Item, channel="user:{owner_id}")
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(models.User), [{"id": 1}, {"id": 2}])
    return live


@pytest.fixture
def database(live, engine):
    """The path of the SQLite file, which has its tables."""
    return Path(engine.url.database)


@pytest.fixture
async def start(database, database_url):
    """Starts a service on the SQLite file, as a server process would."""
    async with AsyncExitStack() as stack:

        async def start(**options):
            service = LiveService(database_url, **options)
            stack.push_async_callback(service.stop)
            await service.start()
            return service

        yield start


@pytest.fixture
def say(live, engine):
    """Commits events with default settings, or with those that are given."""

    def say(*texts, channel="user:1", **options):
        writer = Live(engine, metadata=sa.MetaData(), **options) if options else live
        with engine.begin() as connection:
            for text in texts:
                writer.publish(connection, channel, "said", text)

    return say
