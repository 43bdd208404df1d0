"""The bus with an outbox, a durable transport, and two groups that have an inbox."""

import os
from contextlib import asynccontextmanager, suppress

import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tests.soak.programs.events import Audited, Paid
from tests.soak.programs.work import OUTBOX, RETRY, STREAM_LENGTH, fail_sometimes
from tests.soak.shortened import DAY
from tidegate import EventBus

RECORD = sa.text("INSERT INTO done VALUES (:id, :handler)")


def create_bus(options):
    transport = options["transport"]
    settings = {
        "enabled": True,
        "max_len_approx": STREAM_LENGTH,
        "claim_idle": 8,
        "idle_group_retention": DAY,
        "idle_group_sweep_interval": 10,
    }
    inbox = {
        "mode": "transactional",
        "retention": 3 * DAY,
        "cleanup_interval": 10,
        "processing_lease": 20,
    }
    events = {
        "database": {"url": options["database"]},
        "transports": {"outbox": {"enabled": True, **OUTBOX}, transport: settings},
        "inbox": inbox,
        "routing": [{"pattern": "order.*", "transports": ["outbox", transport]}],
    }
    if transport == "redis_stream":
        settings["claim_interval"] = 2
        events["redis"] = {"url": options["broker"]}
    else:
        events["nats"] = {"url": options["broker"]}
    return EventBus.from_config({"events": events}, retry=RETRY)


def create_app(options):
    bus = create_bus(options)
    engine = create_async_engine(options["database"].replace(":", "+asyncpg:", 1))

    @bus.on(Paid, name="mail", group="mail", concurrency=4)
    async def mail(paid: Paid):
        fail_sometimes(paid.id)
        async with engine.begin() as connection:
            await connection.execute(RECORD, {"id": paid.id, "handler": "mail"})

    @bus.on(Paid, name="bill", group="bill", concurrency=4)
    async def bill(paid: Paid, tx: AsyncSession):
        await tx.execute(RECORD, {"id": paid.id, "handler": "bill"})
        fail_sometimes(paid.id)

    if not options["is_steady"]:  # as if each deploy renamed a group
        bus.on(Audited, name="audit", group=f"audit_{os.getpid()}")(lambda _event: None)

    @asynccontextmanager
    async def lifespan(_app):
        if options["is_steady"]:
            await bus.create_tables()
            async with engine.begin() as connection:
                await connection.execute(sa.text("CREATE TABLE item (id text PRIMARY KEY)"))
                await connection.execute(sa.text("CREATE TABLE done (id text, handler text)"))
        async with bus:
            yield

    app = FastAPI(lifespan=lifespan)

    @app.post("/write/{key}/{n}")
    async def write(key: str, n: int):
        order = Paid(f"{key}-{n}", key)
        # The driver repeats a request whose response it did not get.
        with suppress(sa.exc.IntegrityError):
            async with AsyncSession(engine) as session, session.begin():
                await session.execute(sa.text("INSERT INTO item VALUES (:id)"), {"id": order.id})
                await bus.publish(order, tx=session)

    return app
