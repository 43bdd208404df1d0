"""FastAPI and SQLAlchemy, with the relay and the gateway in the application's process."""

import hashlib
import os
import secrets
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse
from msgspec import Struct
from sqlalchemy import select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tidegate import EventBus, Gateway, event
from tidegate.events import Route
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport, OutboxTransport
from tidegate.gateway import Grant

DATABASE_URL = os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///shop.db")
BROKER_URL = os.environ.get("BROKER_URL", "sqlite:///history.db")
SOLD_OUT = {"anchor"}


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(index=True)
    item: Mapped[str]


@event("order.placed", key="customer", channel="customer:{customer}")
class OrderPlaced(Struct):
    id: int
    customer: str
    item: str


def identify_customer(request: Request) -> str | None:
    """Derive a public id from the guest's secret cookie. Replace this with your own login."""
    secret = request.cookies.get("guest")
    return hashlib.sha256(secret.encode()).hexdigest() if secret else None


def require_customer(request: Request) -> str:
    if (customer := identify_customer(request)) is None:
        raise HTTPException(401, "Open / to start a guest session.")
    return customer


async def authorize(request: Request, _channels: Sequence[str]) -> Grant | None:
    """Let customers read their own channel and nothing else."""
    customer = identify_customer(request)
    return Grant(user=customer, subscribe=("customer:{sub}",)) if customer else None


Customer = Annotated[str, Depends(require_customer)]

engine = create_async_engine(DATABASE_URL)
sessions = async_sessionmaker(engine, expire_on_commit=False)
gateway = Gateway(BROKER_URL, authorize=authorize)
bus = EventBus(
    routes=[Route("order.*", ["outbox", "live"])],
    transports=[OutboxTransport(DATABASE_URL), LiveTransport(gateway)],
)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    await upgrade(DATABASE_URL)  # in production, run `tidegate db upgrade` with your migrations
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    async with gateway, bus:
        yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)
app.mount("/live", gateway)


@app.get("/")
async def show_page(request: Request) -> FileResponse:
    page = Path(__file__).with_name("index.html")
    response = FileResponse(page, headers={"Cache-Control": "no-store"})
    if identify_customer(request) is None:
        response.set_cookie("guest", secrets.token_urlsafe(), httponly=True, samesite="lax")
    return response


@app.get("/channel")
async def get_channel(customer: Customer) -> str:
    return f"customer:{customer}"


@app.get("/orders")
async def list_orders(customer: Customer) -> list[dict[str, object]]:
    async with sessions() as session:
        orders = await session.scalars(select(Order).where(Order.customer == customer))
        return [{"id": order.id, "item": order.item} for order in orders]


@app.post("/orders", status_code=201)
async def place_order(
    customer: Customer, item: Annotated[str, Body(embed=True, min_length=1, max_length=100)]
) -> dict[str, int]:
    async with sessions.begin() as session:
        order = Order(customer=customer, item=item)
        session.add(order)
        await session.flush()
        await bus.publish(OrderPlaced(order.id, customer, item), tx=session)
        if item in SOLD_OUT:  # a late failure rolls back both the order and its event
            raise HTTPException(409, "Sold out.")
    return {"id": order.id}
