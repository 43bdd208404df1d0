"""On SQLite, an event in a savepoint that begins its transaction commits with that transaction."""

import asyncio
from contextlib import suppress

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tidegate import EventBus, Live
from tidegate.events import RawEvent

EVENTS = """
SELECT (SELECT count(*) FROM tidegate_outbox) + (SELECT count(*) FROM tidegate_outbox_history)"""


class Shop:
    def __init__(self, url, **options):
        self.engine = sa.create_engine(url, poolclass=sa.NullPool, **options)
        self.bus = EventBus.durable(url, relay=False)
        with self.engine.begin() as connection:
            connection.exec_driver_sql("CREATE TABLE orders (id INTEGER PRIMARY KEY)")

    def publish(self, session):
        self.bus.publish_sync(RawEvent("order.paid"), tx=session)

    def store(self, session):
        session.execute(sa.text("INSERT INTO orders DEFAULT VALUES"))

    def count(self):
        """Return the numbers of orders and of events."""
        with self.engine.connect() as connection:
            orders = connection.scalar(sa.text("SELECT count(*) FROM orders"))
            return orders, connection.scalar(sa.text(EVENTS))


@pytest.fixture
def create_shop(tmp_path):
    url = f"sqlite:///{tmp_path}/shop.db"
    asyncio.run(EventBus.durable(url).create_tables())
    return lambda **options: Shop(url, **options)


@pytest.mark.parametrize(("end", "expected"), [("commit", (1, 2)), ("rollback", (0, 0))])
@pytest.mark.parametrize("publisher", ["bus", "live"])
def test_a_rollback_undoes_an_event_from_a_leading_savepoint(create_shop, publisher, end, expected):
    shop = create_shop()
    if publisher == "live":
        live = Live(shop.engine, metadata=sa.MetaData())
        shop.publish = lambda session: live.publish(session, "orders", "paid")
    with Session(shop.engine) as session:
        with session.begin_nested(), session.begin_nested():
            shop.publish(session)
        with session.begin_nested():
            shop.publish(session)
        shop.store(session)
        getattr(session, end)()
    assert shop.count() == expected


@pytest.mark.parametrize(("end", "expected"), [("commit", (0, 1)), ("rollback", (0, 0))])
def test_an_async_session(create_shop, end, expected):
    shop = create_shop()

    async def work():
        url = shop.engine.url.set(drivername="sqlite+aiosqlite")
        async with AsyncSession(create_async_engine(url, poolclass=sa.NullPool)) as session:
            async with session.begin_nested():
                await shop.bus.publish(RawEvent("order.paid"), tx=session)
            await getattr(session, end)()

    asyncio.run(work())
    assert shop.count() == expected


def test_rows_that_the_release_commits_keep_their_event(create_shop):
    shop = create_shop()
    with Session(shop.engine) as session, session.begin_nested():
        shop.store(session)
        shop.publish(session)
    assert shop.count() == (1, 1)


def test_rows_that_were_rolled_back_do_not_commit_an_event(create_shop):
    shop = create_shop()
    with Session(shop.engine) as session, session.begin_nested():
        with suppress(KeyError), session.begin_nested():
            shop.store(session)
            raise KeyError
        shop.publish(session)
    assert shop.count() == (0, 0)


def test_a_failed_savepoint_takes_its_event_along(create_shop):
    shop = create_shop()
    with Session(shop.engine) as session, session.begin():
        with suppress(KeyError), session.begin_nested():
            shop.publish(session)
            raise KeyError
        shop.store(session)
    assert shop.count() == (1, 0)


def test_a_savepoint_is_the_transaction_of_an_autocommit_engine(create_shop):
    shop = create_shop(isolation_level="AUTOCOMMIT")
    with Session(shop.engine) as session, session.begin_nested():
        shop.publish(session)
    assert shop.count() == (0, 1)
