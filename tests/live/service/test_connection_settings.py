"""`Live` reaches its tables wherever the application's engine does."""

import asyncio
import json
from functools import partial

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.dialects.postgresql import INET
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Mapped, Session, mapped_column

from tests.live.helpers import async_url, item, on_postgres, sync_url, take_events
from tidegate import Live
from tidegate.errors import ConfigError, SchemaMismatch

pytestmark = [pytest.mark.slow, on_postgres]


def set_search_path(connection, _):
    cursor = connection.cursor()
    cursor.execute("SET search_path = shop")
    cursor.close()
    connection.commit()


def add_item(connection, models):
    with Session(connection) as session:
        session.add_all([models.User(id=7), models.Item(id=1, owner_id=7)])
        session.flush()


@pytest.mark.parametrize(
    ("source", "is_async"),
    [("variable", False), ("variable", True), ("listener", False), ("listener", True)],
)
async def test_search_path(database_url, models, monkeypatch, source, is_async):
    options = {"poolclass": sa.NullPool}
    if is_async:
        async_engine = create_async_engine(async_url(database_url), **options)
        engine = async_engine.sync_engine
    else:
        engine = sa.create_engine(sync_url(database_url), **options)

    async def run(work):
        if is_async:
            async with async_engine.begin() as connection:
                return await connection.run_sync(work)
        with engine.begin() as connection:
            return work(connection)

    live, app = Live(engine), FastAPI()
    live.watch(models.Item, channel="user:{owner_id}")
    live.channels(app, "/live")(lambda: ["user:7"])
    if source == "listener":
        sa.event.listen(engine, "connect", set_search_path)
    else:  # asyncpg ignores it, so that application's tables are in public
        monkeypatch.setenv("PGOPTIONS", "-c search_path=shop")
    await run(lambda connection: connection.exec_driver_sql("CREATE SCHEMA shop"))
    await run(models.Base.metadata.create_all)
    async with app.router.lifespan_context(app), live.gateway.subscribe("user:7") as events:
        await run(partial(add_item, models=models))
        async with asyncio.timeout(60):
            event = await anext(
                received async for received in events if received.channel and received.id
            )
    assert (event.channel, event.type, event.data) == item("created", 7)


def test_a_search_path_that_the_url_lacks_is_explained(database_url, engine, models):
    sa.event.listen(engine, "connect", set_search_path)
    Live(engine, url=database_url).watch(models.Item, channel="user:{owner_id}")
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE SCHEMA shop")
        models.Base.metadata.create_all(connection)
    with engine.connect() as connection, pytest.raises(SchemaMismatch, match=r"'shop'.* url="):
        add_item(connection, models)


@pytest.mark.parametrize("cause", ["creator", "new SQLAlchemy"])
def test_an_engine_with_unknown_tls_settings_needs_a_url(database_url, engine, cause):
    Live(engine)
    if cause == "creator":
        engine = sa.create_engine(engine.url, creator=engine.raw_connection)
    else:
        engine.pool._creator = partial(engine.pool._creator, None)
    with pytest.raises(ConfigError, match=r"cannot see the TLS settings.*url="):
        Live(engine)
    Live(engine, url=database_url)


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
def test_nonstandard_strings(database_url, models, driver):
    engine = sa.create_engine(
        sa.make_url(database_url).set(drivername=f"postgresql+{driver}"),
        connect_args={"options": "-c standard_conforming_strings=off -c escape_string_warning=off"},
        poolclass=sa.NullPool,
    )
    Live(engine).watch(models.Item, channel="user:{owner_id}")
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        add_item(connection, models)
        connection.execute(sa.select(sa.func.tidegate_publish("a", "b", r'"\ud83d"')))
    assert take_events(engine) == [item("created", 7), ("a", "b", "\ufffd")]


def test_inet_field(engine, models):
    class Login(models.Base):
        __tablename__ = "logins"
        id: Mapped[int] = mapped_column(primary_key=True)
        address = mapped_column(INET)

    Live(engine).watch(Login, channel="logins", fields=["address"])
    models.Base.metadata.create_all(engine)
    with engine.begin() as connection:
        connection.execute(sa.insert(Login).values(id=1, address="10.0.0.1"))
        connection.execute(sa.update(Login).values(address="::1/64"))
        connection.execute(sa.delete(Login))
    assert [data["address"] for *_, data in take_events(engine)] == ["10.0.0.1", *["::1/64"] * 2]


def publish_from_sql(engine, text):
    with engine.begin() as connection:
        connection.execute(sa.select(sa.func.tidegate_publish("a", "b", text)))
    return take_events(engine)[0][2]


def test_sql_publish_repairs_lone_surrogates(live, engine):
    given = r'["a\ud83d", "\uDE00\ud83d\ud83d\ude00\ude00", "\\ud83d", "\\\ud83d"]'
    repaired = ["a\ufffd", "\ufffd\ufffd\U0001f600\ufffd", r"\ud83d", "\\\ufffd"]
    assert publish_from_sql(engine, given) == repaired


def test_sql_publish_rejects_unreadable_numbers(live, engine):
    for number in "1e999999", "-1.8E+308", "9" * 5000, "9" * 400 + ".5":
        with pytest.raises(sa.exc.DataError, match="Send it as a string"):
            publish_from_sql(engine, rf'{{"a\\": [true, {number}]}}')
    readable = rf'[1e308, 1e-999999, {"9" * 4000}, false, "1e999", "\" 1e999"]'
    assert publish_from_sql(engine, readable) == json.loads(readable)
