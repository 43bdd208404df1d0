"""Publishing on the bus from other threads."""

import asyncio
import contextlib
import sqlite3
import threading
from contextlib import closing
from datetime import UTC, datetime
from unittest.mock import AsyncMock

import pytest

from tests.events import bus_doubles
from tests.events.bus_doubles import Recorded, Stored, connect
from tests.events.support import UserCreated
from tidegate.errors import (
    BusNotStarted,
    BusStopped,
    DelayUnsupported,
    InvalidEventClass,
    InvalidEventType,
    PayloadTooLarge,
    TxBackgroundConflict,
    TxRequired,
    UnknownPayload,
)
from tidegate.events import (
    EventBus,
    RawEvent,
    Route,
    correlation_id,
)

database = bus_doubles.database


class Outbox(Stored):
    """Writes events into the caller's database."""

    def __init__(self):
        super().__init__("outbox", transactional=True)

    async def publish_tx(self, tx, frames):
        tx.executemany("INSERT INTO outbox VALUES (?)", [(frame.body,) for frame in frames])
        return [None] * len(frames)


async def test_publish_sync_works_from_a_thread():
    bus = EventBus()
    seen = Recorded(bus)
    correlation_id.set("r1")
    async with bus:
        (result,) = await asyncio.to_thread(bus.publish_sync, UserCreated("7"))
        assert result.accepted
        with pytest.raises(InvalidEventType):
            await asyncio.to_thread(bus.publish_sync, RawEvent(""))
        with pytest.raises(RuntimeError, match="blocks"):
            bus.publish_sync(UserCreated("7"))
    assert [envelope.correlation_id for envelope in seen.envelopes] == ["r1"]


def test_publish_sync_rejects_the_idle_loop_thread():
    with asyncio.Runner() as runner:
        bus = EventBus()
        runner.run(bus.start())
        with pytest.raises(RuntimeError, match="the event loop that it blocks"):
            bus.publish_sync(UserCreated("7"))
        runner.run(bus.stop())


async def test_timed_out_publish_sync_is_not_sent():
    bus = EventBus.from_config({"events": {"publish_timeout": 0.01}})
    seen = Recorded(bus)

    def publish():
        with pytest.raises(TimeoutError, match=r"blocked the event loop for [\d.]+ s; nothing was"):
            bus.publish_sync(UserCreated("1"))

    async with bus:
        thread = threading.Thread(target=publish)
        thread.start()
        thread.join()  # this holds up the event loop
        await bus.publish(UserCreated("2"))
    assert seen == [UserCreated("2")]


def test_transactional_publish_needs_no_running_bus(database):
    outbox = Outbox()
    bus = EventBus(transports=[outbox], routes=[Route("user.*", ["outbox"])])
    with database:
        (result,) = bus.publish_sync(UserCreated("7"), tx=database, headers={"a": "b"})
    assert (result.transport, result.accepted) == ("outbox", True)
    with contextlib.suppress(KeyError), database:
        bus.publish_sync(UserCreated("8"), tx=database)
        raise KeyError
    assert database.execute("SELECT body FROM outbox").fetchall() == [
        (b'{"user_id":"7","email":"a@example.org"}',)
    ]


async def test_transactional_publish_sync_stays_in_its_thread():
    # An SQLite connection can be used in the thread that made it only.
    def request():
        with closing(connect()) as database:
            (result,) = bus.publish_sync(UserCreated("7"), tx=database)
            return result.accepted, database.execute("SELECT count(*) FROM outbox").fetchone()

    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    async with bus:
        assert await asyncio.to_thread(request) == (True, (1,))
        with closing(connect()) as database, pytest.raises(RuntimeError, match="blocks"):
            bus.publish_sync(UserCreated("7"), tx=database)


def test_transactional_publish_validates_before_writing(database):
    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    now = datetime.now(UTC)
    for wrong, options, error in (
        (UserCreated("7"), {"tx": None}, TxRequired),
        (UserCreated("7"), {"tx": sqlite3.Connection}, TxRequired),
        (RawEvent("order.paid"), {}, TxRequired),
        (UserCreated("7"), {"background": True}, TxBackgroundConflict),
        (UserCreated("7"), {"deliver_at": now}, DelayUnsupported),
        (UserCreated("7"), {"source": ""}, ValueError),
        (UserCreated("7"), {"headers": {str(number): "" for number in range(33)}}, PayloadTooLarge),
        (RawEvent("user created"), {}, InvalidEventType),
        (RawEvent("user.created", "x" * 1024 * 1024), {}, PayloadTooLarge),
        (RawEvent("user.created", object()), {}, UnknownPayload),
        (object(), {}, InvalidEventClass),
    ):
        with pytest.raises(error):
            bus.publish_sync(wrong, **{"tx": database, **options})
    with pytest.raises(TxRequired, match="tx is None") as caught:
        bus.publish_sync(RawEvent("user.created"), tx=None)
    assert caught.value.event_type == "user.created"
    with pytest.raises(TxRequired, match="AsyncMock belongs to an event loop; await bus"):
        bus.publish_sync(UserCreated("7"), tx=AsyncMock())
    with pytest.raises(BusNotStarted):
        bus.publish_sync(UserCreated("7"))
    assert database.execute("SELECT count(*) FROM outbox").fetchone() == (0,)


def test_publish_sync_after_stop_raises(database):
    async def main():
        async with bus:
            pass

    bus = EventBus(transports=[Outbox()], routes=[Route("user.*", ["outbox"])])
    asyncio.run(main())
    for options in ({}, {"tx": database}):
        with pytest.raises(BusStopped):
            bus.publish_sync(UserCreated("7"), **options)
