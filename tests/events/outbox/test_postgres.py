"""Publishing from SQL, and waking relays without slowing commits."""

import asyncio
import json
import subprocess
import sys
import zlib

import psycopg
import pytest
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session

from tests.events.outbox.support import (
    Sink,
    item,
    live_bus,
    make_bus,
    sql,
    sync_engine,
    until_history,
    until_status,
)
from tidegate import Gateway
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport

pytestmark = pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)


async def test_a_trigger_publishes_committed_rows_in_order(url):
    with psycopg.connect(url) as tx:
        tx.execute("""
            CREATE TABLE orders (n int);
            CREATE FUNCTION announce() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                PERFORM tidegate_publish('a', 'order.placed', to_jsonb(NEW));
                RETURN NULL;
            END $$;
            CREATE TRIGGER announce AFTER INSERT ON orders FOR EACH ROW EXECUTE FUNCTION announce();
            INSERT INTO orders SELECT generate_series(0, 49)""")
        with tx.transaction(force_rollback=True):
            tx.execute("INSERT INTO orders VALUES (-1)")
        tx.execute("""SELECT tidegate_publish('a', 'literal', '{\n"n": 50}')""")
        tx.execute("SELECT tidegate_publish('a', 'json', json_build_object('n', 51))")
    gateway = Gateway()
    async with gateway, live_bus(url, LiveTransport(gateway)):
        await until_history(gateway, list(range(52)))


async def test_sql_publish_function_schema_and_slot(url):
    await upgrade(url, schema="Bob's app")
    key, sink = 'Zo\u00eb "\\', Sink()
    with psycopg.connect(url) as tx:
        call = """SELECT "Bob's app".tidegate_publish('a', 't', %s, %s, ARRAY['sink'])"""
        (event_id,) = tx.execute(call, [json.dumps(key, ensure_ascii=False), key]).fetchone()
        slots = tx.execute("""SELECT slot FROM "Bob's app".tidegate_outbox""").fetchall()
    assert slots == [(zlib.crc32(key.encode()) % 64,)]
    async with make_bus(url, sink, schema="Bob's app") as bus:
        await until_status(bus, backlog=0)
    envelope = sink.frames[0].envelope
    assert (sink.data, envelope.key, envelope.id) == ([key], key, event_id)


async def test_bad_arguments_and_missing_privileges_raise(url):
    call = "SELECT tidegate_publish(%s, %s, %s)"
    with psycopg.connect(url, autocommit=True) as tx:
        for *arguments, message in [
            *(
                (channel, "t", "1", "the channel")
                for channel in (None, "", "a b", "a\n", "..", "a" * 201)
            ),
            *(
                ("a", event_type, "1", "type .* invalid")
                for event_type in (None, "", "a b", "\u00e9")
            ),
            *(
                ("a", event_type, "1", "reserved")
                for event_type in ("error", "stream_open", "tidegate-dlq.t")
            ),
            ("a", "t", json.dumps("x" * 2**20), "too large"),
            ("a", "t", "{", "json"),
        ]:
            with pytest.raises(psycopg.DataError, match=message):
                tx.execute(call, arguments)
        tx.execute("SET ROLE pg_monitor")
        with pytest.raises(psycopg.errors.InsufficientPrivilege):
            tx.execute(call, ["a", "t", "1"])
    assert await sql(url, "SELECT id FROM tidegate_outbox") == []


@pytest.fixture
def notifications(url):
    """Return the number of notifications since the last call."""
    with psycopg.connect(url, autocommit=True) as listener:
        seen = []
        listener.add_notify_handler(seen.append)
        listener.execute("LISTEN tidegate_outbox")

        def count():
            seen.clear()
            listener.execute("NOTIFY tidegate_outbox")  # arrives after all earlier ones
            return len(seen) - 1

        yield count


async def test_the_notification_is_not_part_of_the_transaction(url, notifications):
    with sync_engine(url).connect() as connection:
        make_bus(url).publish_sync(item(1), tx=connection)
        connection.commit()
        assert notifications() == 0
    assert notifications() == 1
    with Session(sync_engine(url)) as session:
        make_bus(url, notify="off").publish_sync(item(1), tx=session)
        session.commit()
    assert notifications() == 0


@pytest.mark.parametrize("driver", ["asyncpg", "psycopg"])
async def test_session_notifies_without_autocommit(url, notifications, driver):
    engine = create_async_engine(url.replace(":", f"+{driver}:", 1), pool_size=1)
    async with make_bus(url, relay=False) as bus, AsyncSession(engine) as session:
        await bus.publish(item(1), tx=session)
        await session.commit()
        assert notifications() == 1
        await bus.publish(item(2), tx=session)
        await session.rollback()
        await until_status(bus, pending=1)
    await engine.dispose()


DJANGO = """
import sys, sqlalchemy
from django.conf import settings
from django.db import connection, transaction
from tests.events.outbox.support import item, make_bus

url = sqlalchemy.make_url(sys.argv[1])
database = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
with transaction.atomic():
    make_bus(sys.argv[1]).publish_sync(item(1), tx=connection)
"""


async def test_django_notifies_on_commit(url, notifications):
    await asyncio.to_thread(subprocess.run, [sys.executable, "-c", DJANGO, url], check=True)
    assert notifications() == 1
