"""A relay that has lost its lease cannot change the database."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest

from tests.events.outbox.support import (
    Sink,
    item,
    live_bus,
    make_bus,
    pauses,
    postgres_only,
    sql,
    to_channels,
    until_history,
    until_status,
)
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.events import Permanent
from tidegate.events.middleware import Middleware
from tidegate.events.transports import LiveTransport

RELAYS = "SELECT id FROM tidegate_outbox_relay"
EXPIRE = "UPDATE tidegate_outbox_relay SET expires_at = '2000-01-01 00:00:00.000000'"
# Any row lock on a table comes with one of these two table locks.
AUDIT = """
CREATE TABLE writes (statement text, fenced boolean);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    INSERT INTO writes SELECT TG_OP || ' ON ' || TG_TABLE_NAME, count(*) > 0 FROM pg_locks
    WHERE pid = pg_backend_pid() AND relation = 'tidegate_outbox_relay'::regclass
    AND mode IN ('RowShareLock', 'RowExclusiveLock');
    RETURN NULL;
END $$
"""
RELAY_WRITES = {
    "UPDATE ON tidegate_outbox",
    "DELETE ON tidegate_outbox",
    "INSERT ON tidegate_outbox_history",
    "INSERT ON tidegate_outbox_journal",
    "INSERT ON tidegate_outbox_target",
    "UPDATE ON tidegate_outbox_target",
    "INSERT ON tidegate_outbox_claim",
    "DELETE ON tidegate_outbox_claim",
}


class Pause(Middleware):
    """Holds a relay's sends until `resume` is set, and then raises `error` if there is one."""

    def __init__(self, error=None):
        self.error, self.reached, self.resume = error, False, asyncio.Event()

    async def around_send(self, transport, frames, send):
        if transport != "outbox":
            self.reached = True
            await self.resume.wait()
            if self.error:
                raise self.error
        return await send(frames)


async def check_takeover(url, build_bus, error=None):
    """Finish a send after another relay has taken over its row, and then let that one finish."""
    stale, fresh = Pause(error), Pause()
    async with build_bus(stale) as first:
        await first.publish(to_channels(1), key="k")
        await eventually(lambda: stale.reached)
        ((lease,),) = await sql(url, RELAYS)
        async with build_bus(fresh) as second:
            ((rival,),) = await sql(url, f"{RELAYS} WHERE id != '{lease}'")
            # Also wait for the first relay's new lease, which must not cover the old send.
            for pause in pauses():
                # That lease can win the slots back before the second relay has claimed them.
                if not fresh.reached:
                    await sql(url, f"{EXPIRE} WHERE id != '{rival}'")
                await asyncio.sleep(pause)
                if fresh.reached and len(set(await sql(url, RELAYS)) - {(lease,)}) == 2:
                    break
            else:
                pytest.fail("no takeover")
            before = await second.admin.records()
            stale.resume.set()
            await first.stop(60)  # returns once the relay has tried to record the send
            after = await second.admin.records()
            journal = await sql(url, "SELECT batch FROM tidegate_outbox_journal")
            fresh.resume.set()
            assert [row.status for row in before] == ["pending"]
            assert (after, journal) == (before, [])
            await until_status(second, backlog=0, dead=0)


@pytest.mark.parametrize(
    "error", [None, OSError("stale"), Permanent("stale")], ids=["accepted", "failed", "dead"]
)
async def test_expired_lease_fences_row_updates(url, error):
    sink = Sink()
    await check_takeover(url, lambda pause: make_bus(url, sink, middlewares=[pause]), error)
    assert len(sink.data) == (1 if error else 2)


@pytest.mark.parametrize("error", [None, Permanent("stale")], ids=["accepted", "dead"])
@pytest.mark.parametrize(
    ("database_url", "broker"),
    [("sqlite", "redis"), ("postgresql", "redis"), ("postgresql", "database")],
    indirect=["database_url"],
)
async def test_expired_lease_fences_journal_and_gaps(url, broker, error, request):
    broker = url if broker == "database" else request.getfixturevalue("redis_url")
    async with Gateway(broker, drain_seconds=0) as gateway:
        await check_takeover(
            url, lambda pause: live_bus(url, LiveTransport(gateway), middlewares=[pause]), error
        )
        await until_history(gateway, [1])


@postgres_only
async def test_every_write_of_a_relay_locks_its_registration(url):
    """Otherwise a takeover could come between the check and the commit."""
    async with make_bus(url, relay=False) as writer:
        await writer.publish(item(0), deliver_at=datetime.now(UTC) + timedelta(1))
    await sql(url, "UPDATE tidegate_outbox SET due_at = now()")
    await sql(url, AUDIT)
    for n, write in enumerate(RELAY_WRITES):
        await sql(
            url, f"CREATE TRIGGER audit{n} AFTER {write} FOR EACH ROW EXECUTE FUNCTION audit()"
        )
    async with make_bus(url, Sink(reject={1: Permanent("no")}.get)) as bus:
        await until_status(bus, delayed=0, backlog=0)
        await bus.publish(item(1))
        await until_status(bus, dead=1)
    gateway = Gateway(url, drain_seconds=0)
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        await bus.publish(to_channels(1))
        await until_history(gateway, [1])
    assert set(await sql(url, "SELECT * FROM writes")) == {
        (relay_write, True) for relay_write in RELAY_WRITES
    }
