"""A PostgreSQL database that was moved without its sequences."""

import asyncio
import subprocess
import sys
import uuid

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from tests.events.outbox.support import (
    ASYNC_DRIVERS,
    Sink,
    item,
    make_bus,
    postgres_only,
    run_program,
    sql,
    sync_engine,
    until_status,
    with_driver,
)
from tests.support.servers import eventually
from tidegate.errors import TidegateError
from tidegate.events.sql import upgrade

pytestmark = postgres_only

RESTART = "SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S'"
NEXT_IDS = "SELECT nextval(oid) FROM pg_class WHERE relkind = 'S' ORDER BY relname"
AUDIT_TRIGGER = """
CREATE TABLE audit (id int PRIMARY KEY);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql
    AS 'BEGIN INSERT INTO audit VALUES (1), (1); END';
CREATE TRIGGER audit AFTER INSERT ON tidegate_outbox EXECUTE FUNCTION audit();
"""
DJANGO_PUBLISHER = """
import sys, django, sqlalchemy
from django.conf import settings
from django.db import IntegrityError, connection, transaction
from tidegate import EventBus
from tidegate.events import RawEvent

url = sqlalchemy.make_url(sys.argv[1])
database = {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **database}})
django.setup()
try:
    with transaction.atomic():
        EventBus.durable(sys.argv[1]).publish_sync(RawEvent("item", 0), tx=connection)
except IntegrityError as error:
    print(str(error).count("tidegate db upgrade"))
"""


async def fill(url, count=10, **options):
    """Leave the first ids in the history, and as many later ids in the outbox."""
    async with make_bus(url, **options) as bus:
        await bus.publish_batch(map(item, range(count)))
        await until_status(bus, backlog=0)
    async with make_bus(url, relay=False, **options) as bus:
        await bus.publish_batch(map(item, range(count)))


async def create_role(url, sequence_permission):
    role = f"app_{uuid.uuid4().hex}"
    await sql(url, f"CREATE ROLE {role} LOGIN")
    await sql(url, f"GRANT ALL ON ALL TABLES IN SCHEMA public TO {role}")
    if sequence_permission:
        await sql(url, f"GRANT {sequence_permission} ON ALL SEQUENCES IN SCHEMA public TO {role}")
    return sa.make_url(url).set(username=role).render_as_string(hide_password=False)


async def test_healthy_sequences_stay_where_they_are(url, caplog):
    await fill(url)
    await sql(url, "ALTER TABLE tidegate_outbox ALTER id RESTART WITH 5000")
    await upgrade(url)
    assert await sql(url, NEXT_IDS) == [(11,), (5000,)]
    await sql(url, "ALTER TABLE tidegate_outbox ALTER id RESTART WITH 6000")
    await upgrade(await create_role(url, "USAGE"), broker=False)
    assert "sequence" not in caplog.text


async def test_every_sequence_is_advanced_in_its_schema(database_url):
    url = database_url
    await upgrade(url, schema="Shop")
    await fill(url, schema="Shop")
    await sql(url, 'UPDATE "Shop".tidegate_outbox SET id = id + 5000000000')
    await sql(url, RESTART)
    await upgrade(url, schema="Shop")
    [(history,), (outbox,)] = await sql(url, NEXT_IDS)  # the broker has no sequence
    assert history > 10
    assert outbox == 5_000_000_021


async def test_a_running_relay_names_the_upgrade_and_continues_after_it(url, caplog):
    await fill(url, 200)
    await sql(url, RESTART)
    sink = Sink()
    async with make_bus(url, sink) as bus:
        await eventually(lambda: "tidegate db upgrade" in caplog.text)
        await bus.create_tables()
        await bus.publish(item("new"))
        await until_status(bus, backlog=0, dead=0)
    assert set(sink.data) == {*range(200), "new"}


@pytest.mark.parametrize("permission", ["SELECT", "USAGE"])
async def test_a_role_that_may_not_advance_gets_the_statement(url, permission):
    await fill(url)
    await sql(url, RESTART)
    command = [sys.executable, "-m", "tidegate", "db", "upgrade", "--no-broker", "--url"]
    command.append(await create_role(url, permission))
    done = await asyncio.to_thread(
        subprocess.run, command, capture_output=True, text=True, check=True, timeout=90
    )
    # By the time that the owner runs the statements, somebody has repaired one sequence.
    await sql(url, "ALTER TABLE tidegate_outbox ALTER id RESTART WITH 9000000")
    for line in done.stderr.splitlines():
        await sql(url, line.partition("run: ")[2])
    [(history,), (outbox,)] = await sql(url, NEXT_IDS)
    assert history > 10
    assert outbox >= 9_000_000


async def test_a_role_that_cannot_compare_still_creates_tables(url, caplog):
    await fill(url)
    await upgrade(await create_role(url, None), broker=False)
    writer = await create_role(url, "ALL")
    await sql(url, f"REVOKE SELECT ON tidegate_outbox_history FROM {sa.make_url(writer).username}")
    await upgrade(writer, broker=False)
    assert "sequence" not in caplog.text


async def test_another_duplicate_key_gets_no_advice(url):
    await sql(url, "CREATE UNIQUE INDEX ON tidegate_outbox (event_id)")
    async with make_bus(url, relay=False) as bus:
        await bus.publish(item(1), id="same")
        with pytest.raises(TidegateError, match="duplicate key") as caught:
            await bus.publish(item(2), id="same")
    assert "sequence" not in str(caught.value)


async def test_a_duplicate_id_in_a_table_of_the_application_gets_no_advice(url):
    await sql(url, AUDIT_TRIGGER)
    bus = make_bus(url, relay=False)
    with pytest.raises(sa.exc.IntegrityError) as caught, sync_engine(url).begin() as tx:
        bus.publish_sync(item(0), tx=tx)
    assert "audit_pkey" in str(caught.value)
    assert "tidegate db upgrade" not in str(caught.value)


async def test_a_publish_names_the_upgrade_and_keeps_its_error_class(url):
    await sql(url, "ALTER INDEX tidegate_outbox_pkey RENAME TO pk_by_convention")
    advice = "tidegate db upgrade"
    async with make_bus(url, relay=False) as bus:
        await bus.publish_batch(map(item, range(20)))
        await sql(url, RESTART)
        with pytest.raises(TidegateError, match=advice):
            await bus.publish(item(0))
    bus = make_bus(url, relay=False)
    with pytest.raises(psycopg.errors.UniqueViolation, match=advice), psycopg.connect(url) as tx:
        bus.publish_sync(item(0), tx=tx)
    with pytest.raises(sa.exc.IntegrityError, match=advice), sync_engine(url).begin() as tx:
        bus.publish_sync(item(0), tx=tx)
    engine = create_async_engine(with_driver(url, ASYNC_DRIVERS), poolclass=sa.NullPool)
    async with bus, engine.connect() as tx:
        with pytest.raises(sa.exc.IntegrityError, match=advice):
            await bus.publish(item(0), tx=tx)
    assert await run_program(DJANGO_PUBLISHER, url) == [1]
