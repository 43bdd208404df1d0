"""Uncommitted writes on Redis and NATS. The rules are tested in ``events/consume``."""

import sqlalchemy as sa
from sqlalchemy import orm

from tests.events.transports.durable.support import item, make_bus, until


async def test_uncommitted_writes_make_a_dead_letter(backend, tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE effect (n int)")
    session = orm.scoped_session(orm.sessionmaker(engine))
    bus = make_bus(backend)

    @bus.on("item", group="g")
    def store(number):
        session.execute(sa.text("INSERT INTO effect VALUES (:n)"), {"n": number})

    async with bus:
        await bus.publish(item(1))
        (letter,) = await until(bus.dlq.list)
    assert "returned with uncommitted writes" in letter.error
    assert engine.pool.checkedout() == 0
    engine.dispose()
