"""What the relay's warning names as the cause of a delay."""

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.events.middleware import Middleware


@postgres_only
async def test_a_database_outage_names_the_database(url, postgres, caplog):
    name = url.rpartition("/")[2]
    bus = make_bus(url)
    seen = record(bus)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen)
        postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
        try:
            postgres.execute(
                f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'"
            )
            await until(lambda: "Outbox rows are waiting" in caplog.text)
        finally:
            postgres.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS true")
    assert "waiting for the database" in caplog.text
    assert "waiting for memory" not in caplog.text


async def test_another_fault_on_the_way_to_handlers_does_not_name_memory(tmp_path, caplog):
    class Stall(Middleware):
        async def around_send(self, transport, frames, send):
            if transport == "memory":
                raise TimeoutError
            return await send(frames)

    bus = EventBus.durable(f"sqlite:///{tmp_path}/shop.db", middlewares=[Stall()])
    await bus.create_tables()
    async with bus:
        await bus.publish(item(1))
        await until(lambda: "Outbox rows are waiting" in caplog.text)
    assert "waiting for the handlers" in caplog.text
