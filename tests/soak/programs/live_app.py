"""`Live` with a watched model, a durable handler, a live query, presence and runs."""

import os
from contextlib import suppress

import sqlalchemy as sa
from fastapi import FastAPI, Request, Response
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.soak.programs.events import Audited, Paid
from tests.soak.programs.work import OUTBOX, RETRY, count_steps, fail_sometimes
from tests.soak.shortened import HISTORY_TTL
from tidegate import Live, Namespace, bind
from tidegate.gateway import Grant


class Base(DeclarativeBase):
    pass


class Item(Base):
    __tablename__ = "item"
    id: Mapped[str] = mapped_column(sa.String(64), primary_key=True)
    room: Mapped[str] = mapped_column(sa.String(64), index=True)
    n: Mapped[int]


done = sa.Table("done", Base.metadata, sa.Column("id", sa.Text), sa.Column("handler", sa.Text))


def create_app(options):
    engine = sa.create_engine(options["database"])
    live = Live(
        engine,
        routes=[{"pattern": "order.*", "transports": ["outbox", "memory"]}],
        namespaces=[Namespace(name="room", join_leave=True, history_size=100)],
        runs={"retention": HISTORY_TTL, "timeout": 20, "shutdown_timeout": 3},
        **OUTBOX,
    )
    live.watch(Item, channel="room:{room}", fields=["n"])
    app = FastAPI()

    @live.bus.on(Paid, name="mail", retry=RETRY)
    def mail(paid: Paid):
        fail_sometimes(paid.id)
        with engine.begin() as connection:
            connection.execute(done.insert().values(id=paid.id, handler="mail"))

    if options["is_steady"]:
        Base.metadata.create_all(engine)
    else:  # as if each deploy renamed a handler
        live.bus.on(Audited, name=f"audit_{os.getpid()}")(lambda _event: None)

    @live.query("room:{room}")
    def list_items(room: str):
        with Session(engine) as session:
            return list(session.scalars(sa.select(Item.n).filter_by(room=room).order_by(Item.n)))

    @live.channels(app, "/live/{room}")
    def channels(room: str):
        return Grant(user=f"user-{room}", subscribe=[f"room:{room}", f"user:{room}"])

    @live.channels(app, "/query/{room}")
    def query(room: str):
        return [bind(list_items, room)]

    @app.post("/write/{room}/{n}")
    def write(room: str, n: int):
        # The driver repeats a request whose response it did not get.
        with suppress(sa.exc.IntegrityError), Session(engine) as session, session.begin():
            session.add(Item(id=f"{room}-{n}", room=room, n=n))
            live.bus.publish_sync(Paid(f"{room}-{n}", room), tx=session)

    async def save(_status, _output):
        pass

    @app.post("/runs/{key}")
    async def start(key: str):
        await live.runs.start(key, count_steps(), user=key, replace=False, on_end=save)

    @app.get("/runs/{key}")
    async def read(key: str, request: Request):
        run = await live.runs.get(key, user=key)
        return run.stream(request) if run else Response(status_code=404)

    return app
