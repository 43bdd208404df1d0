"""On SQLite, events reach clients although only the application writes its file."""

import asyncio
import json
import logging
import os
import shutil
import sqlite3
from contextlib import closing, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest
import sqlalchemy as sa

from tests.live.helpers import count_waiting, on_sqlite
from tests.live.outside_writes import count_rows, read
from tests.support.servers import eventually, serve_app
from tidegate import EventBus
from tidegate.errors import SchemaMismatch
from tidegate.events import RawEvent, event
from tidegate.events.outbox import OutboxTransport
from tidegate.events.outbox.relay import log_reader
from tidegate.events.transports import LiveTransport
from tidegate.gateway import Gateway, Grant
from tidegate.live.service import LiveService

pytestmark = on_sqlite
slow = pytest.mark.slow

ROUTES = [{"pattern": "job.*", "transports": ["outbox", "memory"]}]
OTHER_SETTINGS = pytest.mark.parametrize(
    "options", [{"routes": ROUTES}, {"broker": "memory:"}], ids=["routes", "memory"]
)
AGE = """UPDATE tidegate_outbox_history
SET created_at = datetime('now', :age), completed_at = datetime('now', :age)"""
# What a relay without a reader leaves behind after it has sent the outbox's rows.
ARCHIVE = """
INSERT INTO tidegate_outbox_history
    (slot, event_id, event_type, frame, targets, channels, created_at, completed_at)
SELECT slot, event_id, event_type, frame, targets, channels, created_at, created_at
FROM tidegate_outbox"""


@pytest.fixture
def execute(engine):
    def execute(statement, **values):
        with engine.begin() as connection:
            connection.execute(sa.text(statement), values)

    return execute


@pytest.fixture
async def admin(database, database_url):
    """That of the command line, which knows only the database."""
    outbox = OutboxTransport(database_url, relay=False)
    await outbox.start()
    yield outbox.admin
    await outbox.stop(0)


async def read_next(service, cursor, channel="user:1"):
    """Return the data of the next event, or "resync"."""
    async with asyncio.timeout(60), service.gateway.subscribe(channel, cursor=cursor) as events:
        async for received in events:
            if received.type == "state_resync_required":
                return "resync"
            if received.id:
                return received.data
    raise AssertionError("the subscription ended")


async def list_history(service, channel):
    page = await service.gateway.history(channel)
    return [
        "resync"
        if publication.type == "state_resync_required"
        else json.loads(publication.payload)["data"]
        for publication in page.publications
    ]


async def stop_after_one_event(start, say, **options):
    """Return a cursor of a service that has stopped."""
    _, cursor = await read(service := await start(**options), None, 0)
    say("first", **options)
    _, cursor = await read(service, cursor, 1)
    await service.stop()
    return cursor


def is_open(path):
    for descriptor in Path("/proc/self/fd").iterdir():
        with suppress(FileNotFoundError):  # another thread has just closed it
            if os.path.realpath(descriptor) == str(path):
                return True
    return False


@pytest.mark.parametrize("journal", ["delete", "wal"])
async def test_a_service_writes_nothing(start, say, database, execute, journal):
    execute(f"PRAGMA journal_mode = {journal}")
    say("before")
    with closing(sqlite3.connect(database)) as file:
        version = file.execute("PRAGMA data_version").fetchall()
        service = await start()
        assert await list_history(service, "user:1") == ["before"]
        await service.stop()
        assert file.execute("PRAGMA data_version").fetchall() == version


@slow
@pytest.mark.linux
@pytest.mark.parametrize("options", [{}, {"routes": ROUTES}], ids=["default", "routes"])
async def test_no_connection_stays_open(start, say, database, engine, execute, options):
    execute("PRAGMA journal_mode = WAL")
    service = await start(**options)
    with service.gateway.node.keep_awake():
        _, cursor = await read(service, None, 0)
        say("a")
        await read(service, cursor, 1)
        engine.dispose()
        await eventually(lambda: not (is_open(database) or Path(f"{database}-wal").exists()))


@slow
@pytest.mark.parametrize("options", [{}, {"routes": ROUTES}], ids=["default", "routes"])
async def test_nothing_goes_to_the_log_of_aiosqlite(start, say, caplog, options):
    caplog.set_level(logging.DEBUG, "aiosqlite")
    _, cursor = await read(service := await start(**options), None, 0)
    say("a", **options)
    await read(service, cursor, 1)
    assert not caplog.records


@slow
async def test_several_readers_store_each_event_once(start, say):
    services = [await start() for _ in range(3)]
    _, cursor = await read(services[0], None, 0)
    reading = asyncio.create_task(read(services[0], cursor, 700))
    await asyncio.to_thread(say, *range(600))
    for number in range(600, 700):
        await asyncio.to_thread(say, number)
    assert (await reading)[0] == list(range(700))


@slow
async def test_a_locked_database_only_delays_events(start, live, engine, caplog):
    _, cursor = await read(service := await start(), None, 0)
    with engine.begin() as connection:
        connection.exec_driver_sql("BEGIN EXCLUSIVE")
        live.publish(connection, "user:1", "said", "a")
        os.utime(engine.url.database)
        await asyncio.sleep(0.5)
    assert await read_next(service, cursor) == "a"
    assert not caplog.records


async def test_the_bus_keeps_its_order_with_other_events(start, live, engine):
    @event("said.aloud", channel="user:1")
    class Said(msgspec.Struct):
        text: str

    _, cursor = await read(service := await start(), None, 0)
    with engine.begin() as connection:
        live.publish(connection, "user:1", "said", "a")
        live.bus.publish_sync(Said("b"), tx=connection)
        live.publish(connection, "user:1", "said", "c")
    await service.bus.publish(Said("d"))
    assert (await read(service, cursor, 4))[0] == ["a", {"text": "b"}, "c", {"text": "d"}]
    assert count_rows(engine, "relay_schema") == 0  # which a relay would have filled


@slow
async def test_a_delayed_event_runs_the_relay_only_when_it_is_due(start, engine):
    @event("said.later", channel="user:1")
    class Said(msgspec.Struct):
        text: str

    _, cursor = await read(service := await start(), None, 0)
    await service.bus.publish(Said("never"), deliver_at=datetime.now(UTC) + timedelta(days=1))
    await service.bus.publish(Said("a"), deliver_at=datetime.now(UTC) + timedelta(seconds=2))
    assert await read_next(service, cursor) == {"text": "a"}
    await eventually(lambda: count_rows(engine, "outbox_relay") == 0, 60)


async def test_a_refused_event_becomes_a_gap(start, say, caplog, engine):
    service = await start(max_event_bytes=1000)
    _, cursor = await read(service, None, 0)
    say("a", "x" * 2000, "b", "x" * 2000)
    await eventually(lambda: count_waiting(engine) == 0)
    assert await list_history(service, "user:1") == ["a", "resync", "b", "resync"]
    assert await read_next(service, cursor) == "a"
    await eventually(lambda: caplog.text.count("cannot be delivered to user:1") == 2)


@slow
@pytest.mark.parametrize("options", [{}, {"routes": ROUTES}], ids=["default", "routes"])
async def test_rows_of_both_tables_keep_their_order(start, say, engine, options):
    cursor = await stop_after_one_event(start, say)
    for number in range(6):
        say(number, **({} if number % 2 else {"routes": ROUTES}))
        await asyncio.sleep(0.002)  # the order is that of their milliseconds
    assert (await read(await start(**options), cursor, 6))[0] == list(range(6))
    if not options:
        await eventually(lambda: count_rows(engine, "outbox_relay") == 0, 60)


@slow
async def test_the_relay_waits_for_the_first_row_of_a_new_log(start, say, monkeypatch):
    service = await start(routes=ROUTES)
    _, cursor = await read(service, None, 0)
    say("first", routes=ROUTES)
    _, cursor = await read(service, cursor, 1)
    read_page = log_reader.read_page
    released = asyncio.Event()

    async def read_page_late(*args, **options):
        await released.wait()
        return await read_page(*args, **options)

    monkeypatch.setattr(log_reader, "read_page", read_page_late)
    say("logged")
    await asyncio.sleep(0.002)  # the order is that of their milliseconds
    say("relayed", routes=ROUTES)
    await asyncio.sleep(1.5)  # the relay polls meanwhile
    released.set()
    assert (await read(service, cursor, 2))[0] == ["logged", "relayed"]


@slow
async def test_only_an_overtaken_channel_resyncs(start, say, execute):
    cursor = await stop_after_one_event(start, say, routes=ROUTES)  # a relay has a checkpoint
    say("overtaken", "overtaken too")
    say("in order", channel="user:2")
    await asyncio.sleep(0.002)
    say("early", routes=ROUTES)
    execute(ARCHIVE)
    execute("DELETE FROM tidegate_outbox")
    service = await start()
    assert await read_next(service, cursor) == "resync"
    assert await list_history(service, "user:1") == ["first", "resync"]
    assert await list_history(service, "user:2") == ["in order"]


@slow
async def test_a_relay_over_http_that_overtakes_the_log_causes_a_resync(
    start, say, engine, database, database_url, monkeypatch
):
    # Otherwise the relay might adopt the logged row first, depending on the machine's speed.
    monkeypatch.setattr("tidegate.events.outbox.relay.adoption._READERS_TURN", 3600)
    await stop_after_one_event(start, say)
    say("older")
    await asyncio.sleep(0.002)  # the order is that of their milliseconds
    say("newer", routes=ROUTES)
    history = f"sqlite:///{database}-tidegate-history?shared=true"
    with serve_app(Gateway(history, allow_unauthenticated=True, drain_seconds=0)) as url:
        async with EventBus(transports=[OutboxTransport(database_url), LiveTransport(url=url)]):
            await eventually(lambda: count_rows(engine, "outbox") == 0, 60)
    assert await list_history(await start(), "user:1") == ["first", "newer", "resync"]


@slow
@pytest.mark.parametrize("row", [2, 3])
async def test_a_deleted_unread_row_causes_a_resync(start, say, execute, row):
    cursor = await stop_after_one_event(start, say)
    say("a", "b")
    execute("DELETE FROM tidegate_outbox_history WHERE id = :row", row=row)
    service = await start()
    assert await read_next(service, cursor) == "resync"
    _, cursor = await read(service, None, 0)
    say("c")
    assert await read_next(service, cursor) == "c"


@slow
async def test_rows_that_expire_before_the_first_read_cause_a_resync(start, say, execute):
    _, cursor = await read(service := await start(), None, 0)
    await service.stop()
    say("expired", "kept")
    execute("DELETE FROM tidegate_outbox_history WHERE id = 1")
    service = await start()
    assert await read_next(service, cursor) == "resync"
    assert await list_history(service, "user:1") == ["kept"]


@slow
async def test_a_restore_is_noticed_while_running(start, say, database, engine):
    cursor = await stop_after_one_event(start, say)
    shutil.copy(database, backup := database.with_name("backup"))
    await (service := await start()).gateway.revoke(user="ada")
    say("lost")
    _, cursor = await read(service, cursor, 1)
    engine.dispose()
    backup.replace(database)
    say("with the same id")
    assert await read_next(service, cursor) == "resync"
    await service.stop()
    assert (await start()).gateway.revocations.is_revoked(Grant(user="ada"))


@slow
async def test_a_lost_history_file_causes_a_resync(start, say, database):
    cursor = await stop_after_one_event(start, say)
    for path in database.parent.glob("*-tidegate-history*"):
        path.unlink()
    assert await read_next(await start(), cursor) == "resync"


async def test_revocations_survive_a_restart_without_any_event(start):
    await (service := await start()).gateway.revoke(user="ada")
    await service.stop()
    assert (await start()).gateway.revocations.is_revoked(Grant(user="ada"))


@pytest.mark.parametrize(
    ("age", "ttl", "left"),
    [("-59 minutes", "0s", 256), ("-61 minutes", "0s", 128), ("-2 days", "3d", 256)],
)
def test_writers_prune_expired_rows(say, engine, execute, age, ttl, left):
    say(*range(255))
    execute(AGE, age=age)
    say("the 256th", completed_ttl=ttl)
    assert count_rows(engine, "outbox_history") == left


def test_pruning_keeps_the_newest_rows(say, engine, execute):
    say(*range(127))
    execute(AGE, age="-30 days")
    say("the 128th")
    assert count_rows(engine, "outbox_history") == 64


def test_a_transaction_keeps_its_own_rows(live, engine):
    with engine.begin() as connection:
        for _ in range(200):
            live.publish(connection, "user:1", "said")
            connection.execute(sa.text(AGE), {"age": "-30 days"})
    assert count_rows(engine, "outbox_history") == 200


@slow
async def test_trace_shows_an_unread_row_as_pending(start, say, admin):
    say("a")
    await (await start()).stop()
    say("b")
    [read_row] = await admin.records("completed")
    [unread_row] = await admin.records("pending")
    entries = await admin.trace(read_row.event_id, unread_row.event_id)
    assert [entry.state for entry in entries] == ["relayed", "pending"]


@slow
async def test_the_admin_shows_and_spares_unread_rows(start, say, admin):
    say("a")
    assert (await admin.status()).pending == 1  # without a history file
    await (await start()).stop()
    say("b", "c")
    status = await admin.status()
    assert (status.pending, status.backlog, status.relays) == (2, 2, [])
    assert [(record.id, record.status) for record in await admin.records()] == [
        (2, "pending"),
        (3, "pending"),
    ]
    assert [record.id for record in await admin.records("pending", after=2)] == [3]
    assert [record.id for record in await admin.records("completed")] == [1]
    assert await admin.purge(status="completed") == 1
    service = await start()
    assert await list_history(service, "user:1") == [*"abc"]
    await service.gateway.cluster.nodes()  # instead of waiting for the next heartbeat
    status = await admin.status()
    assert (status.backlog, [relay.pid for relay in status.relays]) == (0, [os.getpid()])


@slow
async def test_flush_prunes_without_a_resync(start, say, engine, database_url):
    cursor = await stop_after_one_event(start, say)
    say("a")
    await LiveService(database_url, completed_ttl="0s").flush()
    assert count_rows(engine, "outbox_history") == 0
    say("b")
    assert (await read(await start(), cursor, 2))[0] == ["a", "b"]


@slow
@OTHER_SETTINGS
async def test_other_settings_deliver_logged_rows_once(start, say, engine, options):
    await stop_after_one_event(start, say)
    _, cursor = await read(service := await start(**options), None, 0)
    say("a", "b")
    assert (await read(service, cursor, 2))[0] == ["a", "b"]
    await eventually(lambda: count_waiting(engine) == 0)
    await service.stop()
    _, cursor = await read(service := await start(**options), None, 0)
    say("c")
    assert await read_next(service, cursor) == "c"


@slow
async def test_a_plain_bus_delivers_logged_rows(say, database_url):
    gateway = Gateway(drain_seconds=0)
    bus = EventBus(
        routes=[{"pattern": "*", "transports": ["outbox", "live"], "channel": "user:1"}],
        transports=[OutboxTransport(database_url), LiveTransport(gateway)],
    )
    say("a")
    async with gateway, gateway.subscribe("user:1") as events, bus, asyncio.timeout(60):
        assert await anext(received.data async for received in events if received.id) == "a"
        await bus.publish(RawEvent("said", "b"))
        assert await anext(received.data async for received in events if received.id) == "b"


@slow
async def test_another_broker_cannot_take_the_log_from_its_readers(start, say):
    _, cursor = await read(reader := await start(), None, 0)
    assert (await start(broker="memory:")).gateway.node.standby is not None
    say("a")
    assert await read_next(reader, cursor) == "a"


@slow
async def test_events_that_another_broker_took_cause_a_resync(start, say, engine):
    cursor = await stop_after_one_event(start, say)
    say("a")
    other = await start(broker="memory:")
    await eventually(lambda: count_waiting(engine) == 0)
    await other.stop()
    assert await read_next(await start(), cursor) == "resync"


def test_a_write_to_an_old_database_names_the_migration(say, engine, execute):
    execute("DROP TABLE tidegate_outbox_target")
    with pytest.raises(SchemaMismatch, match="tidegate db upgrade"):
        say("a", "b")
    assert (count_rows(engine, "outbox"), count_rows(engine, "outbox_history")) == (0, 0)


@slow
@pytest.mark.parametrize("first", [{}, {"routes": ROUTES}], ids=["logged", "relayed"])
async def test_events_relayed_to_another_broker_cause_a_resync(start, say, engine, first):
    cursor = await stop_after_one_event(start, say, **first)
    other = await start(broker="memory:")
    say("a", broker="memory:")
    await eventually(lambda: count_waiting(engine) == 0)
    await other.stop()
    assert await read_next(await start(), cursor) == "resync"
    await eventually(lambda: count_rows(engine, "outbox_relay") == 0, 60)


@slow
async def test_a_restored_history_file_gets_the_rows_of_both_tables(start, say, database, engine):
    cursor = await stop_after_one_event(start, say, routes=ROUTES)
    history = Path(f"{database}-tidegate-history")
    shutil.copy(history, backup := database.with_name("backup"))
    service = await start()
    say("a", routes=ROUTES)
    say("b")
    await eventually(lambda: count_waiting(engine) == 0)
    await service.stop()
    backup.replace(history)
    assert (await read(await start(), cursor, 2))[0] == ["a", "b"]


@slow
async def test_a_running_reader_does_not_replay_into_a_new_history_file(start, say, database):
    _, cursor = await read(service := await start(), None, 0)
    say("old")
    await read(service, cursor, 1)
    for path in database.parent.glob("*-tidegate-history*"):
        path.unlink()
    say("new")
    await eventually(
        lambda: Path(f"{database}-tidegate-history").exists() and service.gateway.node.healthy, 60
    )
    async with asyncio.timeout(60):
        while not (found := await list_history(service, "user:1")):  # noqa: ASYNC110
            await asyncio.sleep(0.1)
    assert found == ["new"]


@slow
async def test_a_script_leaves_pruning_to_a_relay(start, say, engine, execute):
    service = await start(broker="memory:", completed_ttl="90d")
    await eventually(lambda: count_rows(engine, "outbox_target WHERE name = '@cleanup'"))
    await service.stop()
    say(*range(127))
    execute(AGE, age="-30 days")
    say("the 128th")
    assert count_rows(engine, "outbox_history") == 128


@slow
async def test_wal_mode_is_read_outside_of_the_applications_process(
    start, say, execute, monkeypatch
):
    execute("PRAGMA journal_mode = WAL")
    _, cursor = await read(service := await start(), None, 0)
    monkeypatch.delattr("tidegate.backends.sql.sqlite_watcher.read_row")
    say("a")
    assert await read_next(service, cursor) == "a"


@slow
async def test_wal_mode_without_an_interpreter_warns_once(start, say, execute, monkeypatch, caplog):
    execute("PRAGMA journal_mode = WAL")
    monkeypatch.setattr("sys.executable", "/missing/python")
    _, cursor = await read(service := await start(), None, 0)
    for number in range(12):
        say(str(number))
        _, cursor = await read(service, cursor, 1)
    assert caplog.text.count("cannot run its Python child process") == 1


@slow
async def test_a_deleted_row_between_unread_rows_causes_a_resync(start, say, execute):
    cursor = await stop_after_one_event(start, say)
    say("a", "deleted", "c")
    execute("DELETE FROM tidegate_outbox_history WHERE id = 3")
    assert await read_next(await start(), cursor) == "resync"


@slow
async def test_another_broker_receives_a_backlog_of_several_chunks(start, say, engine):
    say(*range(1000), channel="user:2")
    say("last")
    service = await start(broker="memory:")
    await eventually(lambda: count_waiting(engine) == 0, 60)
    assert await list_history(service, "user:1") == ["last"]


@slow
async def test_revocations_survive_a_restore_that_loses_relayed_rows(start, say, database, engine):
    cursor = await stop_after_one_event(start, say, routes=ROUTES)
    shutil.copy(database, backup := database.with_name("backup"))
    service = await start(routes=ROUTES)
    await service.gateway.revoke(user="ada")
    say("lost", routes=ROUTES)
    _, cursor = await read(service, cursor, 1)
    await service.stop()
    engine.dispose()
    backup.replace(database)
    service = await start(routes=ROUTES)
    assert await read_next(service, cursor) == "resync"
    assert service.gateway.revocations.is_revoked(Grant(user="ada"))


@slow
async def test_a_row_larger_than_a_page_does_not_stop_the_log(start, say, execute):
    await stop_after_one_event(start, say)
    say("damaged", "last")
    execute("UPDATE tidegate_outbox_history SET frame = zeroblob(3000000) WHERE id = 2")
    service = await start()
    assert await list_history(service, "user:1") == ["first", "resync", "last"]
