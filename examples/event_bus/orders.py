"""An order passes through the outbox, Redis Streams and the inbox. See docs/guides/consumers.md.

The script starts its own redis-server, and keeps its data in a temporary directory.
"""

import asyncio
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from time import monotonic, sleep

from sqlalchemy import text
from sqlalchemy.ext.asyncio import AsyncEngine, AsyncSession, create_async_engine

from tidegate import EventBus, event

TIMEOUT_SECONDS = 60


@event("order.paid", key="customer")
@dataclass
class OrderPaid:
    customer: str
    order_id: int


async def create_invoice(paid: OrderPaid, tx: AsyncSession) -> None:
    print(f"  The handler receives {paid} from Redis Streams.")
    # This row commits together with the inbox's record of the event.
    await tx.execute(text("INSERT INTO invoice VALUES (:id)"), {"id": paid.order_id})


async def pay(bus: EventBus, engine: AsyncEngine, order_id: int, *, commit: bool) -> None:
    async with AsyncSession(engine) as session:
        await session.execute(text("INSERT INTO payment VALUES (:id)"), {"id": order_id})
        await bus.publish(OrderPaid("ada", order_id), tx=session, id=f"paid-{order_id}")
        if commit:
            await session.commit()


async def wait_for_invoice(engine: AsyncEngine, order_id: int) -> list[int]:
    """Return the orders of all invoices, once the given order has an invoice."""
    async with asyncio.timeout(TIMEOUT_SECONDS):
        while True:
            async with engine.connect() as connection:
                orders = list(await connection.scalars(text("SELECT order_id FROM invoice")))
            if order_id in orders:
                return orders
            await asyncio.sleep(0.1)


async def main(database_url: str, redis_url: str) -> None:
    engine = create_async_engine(database_url)
    async with engine.begin() as connection:
        await connection.execute(text("CREATE TABLE payment (order_id integer)"))
        await connection.execute(text("CREATE TABLE invoice (order_id integer)"))

    settings = {
        "database": {"url": database_url},
        "redis": {"url": redis_url},
        "transports": {"outbox": {"enabled": True}, "redis_stream": {"enabled": True}},
        "inbox": {"mode": "transactional"},
        "routing": [{"pattern": "order.*", "transports": ["outbox", "redis_stream"]}],
    }
    bus = EventBus.from_config({"events": settings})
    bus.subscribe(OrderPaid, create_invoice, name="create_invoice", group="billing")
    await bus.create_tables()

    async with bus:
        print("Order 1 commits.")
        await pay(bus, engine, 1, commit=True)
        print("Invoices:", await wait_for_invoice(engine, 1))

        print("Order 2 rolls back, so its event never leaves the outbox.")
        await pay(bus, engine, 2, commit=False)

        print("The event of order 1 is sent again, and the inbox skips it.")
        await bus.publish(OrderPaid("ada", 1), id="paid-1")

        # One customer's events stay in order, so this invoice comes after all the events above.
        print("Order 3 commits.")
        await pay(bus, engine, 3, commit=True)
        print("Invoices:", await wait_for_invoice(engine, 3))
    await engine.dispose()


@contextmanager
def start_redis(folder: Path) -> Iterator[str]:
    """Run a private Redis on a Unix socket, and yield its URL."""
    if shutil.which("redis-server") is None:
        sys.exit("redis-server is not on the PATH. Install Redis 7.0 or later.")
    socket = folder / "redis.sock"
    log = folder / "redis.log"
    log.touch()
    command = ["redis-server", "--port", "0", "--unixsocket", str(socket), "--save", ""]
    with subprocess.Popen([*command, "--logfile", str(log)], cwd=folder) as server:
        try:
            deadline = monotonic() + TIMEOUT_SECONDS
            while not socket.exists():
                if server.poll() is not None or monotonic() > deadline:
                    sys.exit(f"redis-server did not start:\n{log.read_text()}")
                sleep(0.05)
            yield f"redis+unix://{socket}"
        finally:
            server.terminate()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as directory, start_redis(Path(directory)) as url:
        asyncio.run(main(f"sqlite+aiosqlite:///{directory}/shop.db", url))
