"""A small application's models, on each database."""

from types import SimpleNamespace

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, relationship

from tests.live.helpers import sync_url
from tidegate import Live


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

        sa.event.listen(engine, "connect", lambda one, _: one.execute("PRAGMA foreign_keys = ON"))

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
