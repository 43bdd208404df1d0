"""The orders table, and the transaction that writes an order together with its event."""

from __future__ import annotations

import secrets
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa
from msgspec import Struct
from msgspec.structs import asdict
from starlette.exceptions import HTTPException

from tidegate.backends.sql.database import Database
from tidegate.events import event
from tidegate.events.sql import upgrade

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

    from tidegate.events import EventBus


CHANNEL: Final = "shop:orders"
MAX_ORDERS: Final = 10_000
"""Also the channel's history size, so that a new page can replay every order."""

_ITEMS: Final = ("Anchor", "Compass", "Fender", "Lantern", "Life vest", "Rope", "Tide chart")


@event("demo.order_placed", channel=CHANNEL)
class OrderPlaced(Struct):
    """An order. A rollback frees its ``id`` for the next order, but not its ``reference``."""

    id: int
    reference: str
    item: str
    quantity: int


class Orders:
    """Writes and reads orders."""

    def __init__(self, database: Database, bus: EventBus) -> None:
        self._database = database
        self._bus = bus
        self._table = _define_table(database.schema)

    async def place(self, *, commit: bool = True) -> OrderPlaced:
        """Insert a random order and publish its event in one transaction."""
        async with self._database.begin() as tx:
            if self._database.dialect == "postgresql":
                # The page detects gaps by id, so ids must be consecutive and in commit order.
                await tx.exec_driver_sql(f"LOCK TABLE {self._table.fullname} IN EXCLUSIVE MODE")
            last = await tx.scalar(sa.select(sa.func.max(self._table.c.id))) or 0
            if last >= MAX_ORDERS:
                raise HTTPException(409, f"The demo holds {MAX_ORDERS:,} orders. Restart it.")
            order = OrderPlaced(
                id=last + 1,
                reference=secrets.token_hex(3).upper(),
                item=secrets.choice(_ITEMS),
                quantity=1 + secrets.randbelow(5),
            )
            await tx.execute(self._table.insert().values(asdict(order)))
            await self._bus.publish(order, tx=tx, key=CHANNEL)
            if not commit:
                await tx.rollback()
        return order

    async def read(self, after: int = 0) -> list[OrderPlaced]:
        """Return the committed orders with an id above ``after``."""
        query = self._table.select().where(self._table.c.id > after).order_by(self._table.c.id)
        async with self._database.connect() as connection:
            return [OrderPlaced(*row) for row in await connection.execute(query)]


async def create_tables(url: str, schema: str | None) -> None:
    """Create Tidegate's tables and the orders table."""
    await upgrade(url, schema=schema)
    await _execute(url, sa.schema.CreateTable(_define_table(schema)))


@asynccontextmanager
async def temporary_schema(url: str) -> AsyncIterator[str]:
    """Create a PostgreSQL schema and drop it on exit.

    In the default schema, the demo's relay could consume a real application's outbox.
    """
    schema = f"tidegate_demo_{secrets.token_hex(4)}"
    await _execute(url, sa.schema.CreateSchema(schema))
    try:
        yield schema
    finally:
        await _execute(url, sa.schema.DropSchema(schema, cascade=True))


async def _execute(url: str, statement: sa.Executable) -> None:
    database = Database(url)
    try:
        async with database.begin() as connection:
            await connection.execute(statement)
    finally:
        await database.close()


def _define_table(schema: str | None) -> sa.Table:
    return sa.Table(
        "orders",
        sa.MetaData(schema=schema),
        sa.Column("id", sa.Integer, primary_key=True, autoincrement=False),
        sa.Column("reference", sa.Text, nullable=False),
        sa.Column("item", sa.Text, nullable=False),
        sa.Column("quantity", sa.Integer, nullable=False),
    )
