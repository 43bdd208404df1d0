"""A worker without work leaves its database almost alone, and still notices changes."""

import asyncio

import pytest
import sqlalchemy as sa

from tests.events.outbox.durable import make_bus, record
from tests.events.outbox.support import item, postgres_only, sql, sqlite_only, until_status
from tests.events.transports.durable.support import until
from tidegate import EventBus
from tidegate.backends.postgres.listener import Listener
from tidegate.backends.postgres.session import Session
from tidegate.backends.sql.sqlite_watcher import SqliteWatcher
from tidegate.events.transports import OutboxTransport

QUEUE = "tidegate.events.outbox.handlers.queue"


@pytest.fixture
def statements(monkeypatch):
    """The SQL that this process sends through SQLAlchemy, or straight to asyncpg."""
    sent = []
    fetch = Session.fetch

    def note_fetch(session, text, *rest, **options):
        sent.append(text)
        return fetch(session, text, *rest, **options)

    def note_execute(_connection, _cursor, text, *_rest):
        sent.append(text)

    monkeypatch.setattr(Session, "fetch", note_fetch)
    sa.event.listen(sa.Engine, "before_cursor_execute", note_execute)
    yield sent
    sa.event.remove(sa.Engine, "before_cursor_execute", note_execute)


@postgres_only
async def test_the_handlers_and_the_backlog_are_read_in_the_combined_check(url, statements):
    other_group = make_bus(url)
    record(other_group, name="work", group="other")
    async with other_group:
        pass
    bus = make_bus(url)
    seen = record(bus, name="work", fail=[1])
    outbox = bus.transports["outbox"]

    def is_quiet():
        last = statements[-5:]
        has_count = any("count(" in text for text in last)
        has_handlers = any("newest_peer_at" in text for text in last)
        return has_count and has_handlers and all(text.startswith("WITH c0") for text in last)

    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen and outbox.readings().get("outbox_dead"))
        await until(is_quiet)
        assert outbox.readings()["outbox_backlog"] == 1  # the other group's job
        await sql(url, "DELETE FROM tidegate_outbox WHERE status = 'dead'")
        await until(lambda: outbox.readings()["outbox_dead"] == 0)


@postgres_only
async def test_quick_polls_end_when_the_worker_starts_to_listen(url, statements, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._ACTIVE_SECONDS", 3600)
    may_listen = asyncio.Event()
    listen = Listener._run

    async def listen_later(listener):
        await may_listen.wait()
        await listen(listener)

    monkeypatch.setattr(Listener, "_run", listen_later)
    bus = make_bus(url)
    seen = record(bus)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen)
        may_listen.set()
        await until(lambda: all(text.startswith("WITH c0") for text in statements[-3:]))


@postgres_only
async def test_many_rows_are_not_counted_in_the_combined_check(url, statements, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.transport._FEW_ROWS", 1)
    async with make_bus(url, relay=False) as publisher:
        await publisher.publish_batch([item(1), item(2)])
    statements.clear()
    async with make_bus(url):  # it has no handler, so the events stay

        def list_counts():
            return [text for text in statements if "count(" in text]

        await until(lambda: len(list_counts()) >= 3)
    assert not any(text.startswith("WITH c0") for text in list_counts())


@sqlite_only
async def test_the_watcher_replaces_the_poll_for_jobs(url, monkeypatch):
    monkeypatch.setattr(f"{QUEUE}._POLL", 3600)
    monkeypatch.setattr(f"{QUEUE}._MAINTENANCE_INTERVAL", 3600)
    worker = make_bus(url)
    seen = record(worker)
    async with make_bus(url) as relay, worker:
        await until_status(relay, lambda status: status.handlers)
        for number in range(3):
            await relay.publish(item(number))
            await until(lambda number=number: number in seen)
    assert seen == [0, 1, 2]


@sqlite_only
async def test_an_idle_worker_reads_revisions_less_often_than_it_renews_its_lease(url, statements):
    bus = make_bus(url)
    seen = record(bus)

    def count(start):
        return sum(text.startswith(start) for text in statements)

    async with bus:
        await bus.publish(item(1))
        await until(lambda: seen)
        statements.clear()
        await until(lambda: count("UPDATE tidegate_outbox_relay") >= 3)
        assert count("SELECT tidegate_outbox_handler.id, tidegate_outbox_handler.revision") < 3


@sqlite_only
async def test_a_worker_without_routes_still_polls_at_the_relay_interval(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.wakeups._WATCHED_POLL", 3600)
    worker = EventBus(transports=[OutboxTransport(url, relay_interval=0.1)], routes=[])
    seen = record(worker)
    async with make_bus(url, relay=False) as publisher, worker:
        await asyncio.sleep(1)  # its lanes read by themselves at first
        await publisher.publish(item(1))
        await until(lambda: seen)


@sqlite_only
@pytest.mark.parametrize("has_idle_handler", [False, True])
async def test_the_watcher_rests_while_every_handler_has_a_backlog(
    url, monkeypatch, has_idle_handler
):
    rests = []
    monkeypatch.setattr(SqliteWatcher, "rest", lambda _, seconds: rests.append(seconds))
    gate = asyncio.Event()
    bus = make_bus(url, "*")

    @bus.on("item", name="slow")
    async def slow(data):
        await gate.wait()

    if has_idle_handler:
        bus.subscribe("other", slow, name="idle")
    async with bus:
        try:
            for number in range(5):
                await bus.publish_batch([item(number), item(-number - 1)])
                await until_status(bus, pending=0)
        finally:
            gate.set()
        await until_status(bus, backlog=0)
    assert bool(rests) != has_idle_handler
