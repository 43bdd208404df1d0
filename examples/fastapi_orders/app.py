"""FastAPI and SQLAlchemy, with a live list of each customer's orders."""

import hashlib
import os
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse
from sqlalchemy import func, select
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column

from tidegate import Live, bind

DATABASE_URL = os.environ.get("DATABASE_URL", "sqlite+aiosqlite:///shop.db")
SOLD_OUT = {"anchor"}


class Base(DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "orders"

    id: Mapped[int] = mapped_column(primary_key=True)
    customer: Mapped[str] = mapped_column(index=True)
    item: Mapped[str]


def identify_customer(request: Request) -> str | None:
    """Derive a public id from the guest's secret cookie. Replace this with your own login."""
    secret = request.cookies.get("guest")
    return hashlib.sha256(secret.encode()).hexdigest() if secret else None


def require_customer(request: Request) -> str:
    if (customer := identify_customer(request)) is None:
        raise HTTPException(401, "Open / to start a guest session.")
    return customer


Customer = Annotated[str, Depends(require_customer)]

engine = create_async_engine(DATABASE_URL)
sessions = async_sessionmaker(engine, expire_on_commit=False)
live = Live(engine)
# Beside the model, so that every writer runs it, including scripts and process pools.
live.watch(Order, channel=["customer:{customer}", "orders"])


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    async with engine.begin() as connection:
        await connection.run_sync(Base.metadata.create_all)
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@live.channels(app, "/live")
def choose_channels(customer: Customer) -> list[str]:
    return [f"customer:{customer}"]


@live.query("orders")
async def count_orders() -> int | None:
    async with sessions() as session:
        return await session.scalar(select(func.count(Order.id)))


@live.channels(app, "/total")
def follow_total() -> list[str]:
    return [bind(count_orders)]


@app.get("/")
async def show_page(request: Request) -> FileResponse:
    page = Path(__file__).with_name("index.html")
    response = FileResponse(page, headers={"Cache-Control": "no-store"})
    if identify_customer(request) is None:
        response.set_cookie("guest", secrets.token_urlsafe(), httponly=True, samesite="lax")
    return response


@app.get("/orders")
async def list_orders(customer: Customer) -> list[dict[str, object]]:
    async with sessions() as session:
        query = select(Order).where(Order.customer == customer).order_by(Order.id)
        orders = await session.scalars(query)
        return [{"id": order.id, "item": order.item} for order in orders]


@app.post("/orders", status_code=201)
async def place_order(
    customer: Customer, item: Annotated[str, Body(embed=True, min_length=1, max_length=100)]
) -> dict[str, int]:
    async with sessions.begin() as session:
        order = Order(customer=customer, item=item)
        session.add(order)
        await session.flush()
        if item in SOLD_OUT:  # a late failure rolls back both the order and its event
            raise HTTPException(409, "Sold out.")
    return {"id": order.id}
