"""The order model and its queries. They publish nothing: `Live` watches the model."""

from __future__ import annotations

import secrets
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column
from starlette.exceptions import HTTPException

from tidegate.backends.sql.database import Database
from tidegate.events.sql import upgrade

if TYPE_CHECKING:
    from collections.abc import AsyncIterator


MAX_ORDERS: Final = 10_000

_ITEMS: Final = ("Anchor", "Compass", "Fender", "Lantern", "Life vest", "Rope", "Tide chart")
_WRITE_LOCKS: Final = {
    "postgresql": "SELECT pg_advisory_xact_lock(hashtext('tidegate demo'))",
    "sqlite": "BEGIN IMMEDIATE",
}


class _Base(DeclarativeBase):
    pass


class Order(_Base):
    """An order. A rollback frees its ``id`` for the next order, but not its ``reference``."""

    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
    reference: Mapped[str]
    item: Mapped[str]
    quantity: Mapped[int]

    def to_dict(self) -> dict[str, Any]:
        """Return the columns by name."""
        return {name: getattr(self, name) for name in ("id", "reference", "item", "quantity")}


class Orders:
    """Writes and reads orders."""

    def __init__(self, database: Database) -> None:
        self._database = database

    async def place(self, *, commit: bool = True) -> dict[str, Any]:
        """Insert a random order, then commit or roll back."""
        async with self._open_session() as session:
            # The page detects gaps by id, so ids must be consecutive and in commit order.
            await session.execute(sa.text(_WRITE_LOCKS[self._database.dialect]))
            last = await session.scalar(sa.select(sa.func.max(Order.id))) or 0
            if last >= MAX_ORDERS:
                raise HTTPException(409, f"The demo holds {MAX_ORDERS:,} orders. Restart it.")
            order = Order(
                id=last + 1,
                reference=secrets.token_hex(3).upper(),
                item=secrets.choice(_ITEMS),
                quantity=1 + secrets.randbelow(5),
            )
            placed = order.to_dict()
            session.add(order)
            if commit:
                await session.commit()
            else:
                await session.flush()  # so that there is something to roll back
                await session.rollback()
        return placed

    async def read(self, after: int = 0) -> list[dict[str, Any]]:
        """Return the committed orders with an id above ``after``."""
        query = sa.select(Order).where(Order.id > after).order_by(Order.id)
        async with self._open_session() as session:
            return [order.to_dict() for order in await session.scalars(query)]

    @asynccontextmanager
    async def _open_session(self) -> AsyncIterator[AsyncSession]:
        """`Database.connect` adds a timeout, and raises `DatabaseUnavailable` for any driver."""
        async with self._database.connect() as connection, AsyncSession(connection) as session:
            yield session


async def create_tables(url: str, schema: str | None) -> None:
    """Create Tidegate's tables and the orders table, once for all nodes."""
    await upgrade(url, schema=schema)
    table = _Base.metadata.tables["orders"].to_metadata(sa.MetaData(schema=schema))
    await _execute(url, sa.schema.CreateTable(table))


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
