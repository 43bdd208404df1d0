"""The lease of a relay that crashed before the clock was set back."""

import asyncio
import os
from datetime import UTC, datetime, timedelta

from tests.events.outbox.support import Sink, item, make_bus, sql, sqlite_only
from tests.support.servers import eventually
from tidegate.cli.app import run
from tidegate.events.outbox.relay.liveness import SleepLock, read_pid_namespace

WARNING = "waits behind a lease"
STALE_LEASES = "tidegate.events.outbox.relay.stale_leases"
SLOTS = " ".join(map(str, range(64)))
DAY = 86400


async def add_relay(url, name, seconds, *, host="web", boot="earlier", target="sink", slots=SLOTS):
    """Store a relay that never renews, and return the end of its lease."""
    end = f"{datetime.now(UTC) + timedelta(seconds=seconds):%F %T}"
    zone = "Z" if url.startswith("postgresql") else ""
    relay = f"'v1{name}', '{host}', {os.getpid()}, '{boot}', '{end}{zone}'"
    await sql(url, f"INSERT INTO tidegate_outbox_relay VALUES ({relay})")
    claim = f"'v1{name}', '{target}', '{slots}', 'member', ''"
    await sql(url, f"INSERT INTO tidegate_outbox_claim VALUES ({claim})")
    return end


def list_warnings(caplog):
    return [message for message in caplog.messages if WARNING in message]


@sqlite_only
async def test_only_an_implausible_lease_that_is_in_the_way_is_reported(url, caplog, monkeypatch):
    monkeypatch.setattr(f"{STALE_LEASES}._SILENCE", 0)
    await add_relay(url, "crashed", 60)
    await add_relay(url, "blocked", 600, boot=read_pid_namespace())
    await add_relay(url, "unrelated", DAY, target="other")
    await add_relay(url, "sleeper", 4320, host="web (asleep)")
    await add_relay(url, "dead", 600, slots="")  # the others leave it a share
    lock = SleepLock(url.removeprefix("sqlite:///"))
    assert lock.acquire()
    try:
        async with make_bus(url):
            await eventually(lambda: list_warnings(caplog))
    finally:
        lock.release()
    [warning] = list_warnings(caplog)
    assert "v1dead" in warning


@sqlite_only
async def test_a_long_lease_that_is_renewed_is_not_reported(url, caplog, monkeypatch):
    now = 0
    checks = []

    def read_clock():
        checks.append(now)
        return now

    monkeypatch.setattr(f"{STALE_LEASES}.monotonic", read_clock)
    await add_relay(url, "patient", DAY)
    async with make_bus(url, relay_interval=0.1):
        for second in range(5, 25, 5):
            renewal = f"expires_at = '2999-01-01 00:00:{second:02}' WHERE id = 'v1patient'"
            await sql(url, f"UPDATE tidegate_outbox_relay SET {renewal}")
            now = second
            await eventually(lambda second=second: second in checks)
    assert not list_warnings(caplog)


@sqlite_only
async def test_silence_during_our_own_outage_does_not_count(url, caplog, monkeypatch):
    now = 0
    checks = []

    def read_clock():
        checks.append(now)
        return now

    monkeypatch.setattr(f"{STALE_LEASES}.monotonic", read_clock)
    await add_relay(url, "patient", DAY)
    async with make_bus(url, relay_interval=0.1):
        for second in 0, 15, 20, 25:  # the relay reads nothing for the first 15 s
            now = second
            await eventually(lambda second=second: second in checks)
        assert not list_warnings(caplog)
        now = 30
        await eventually(lambda: list_warnings(caplog))


async def test_the_relay_waits_until_the_named_statement_ends_the_lease(
    url, caplog, capfd, monkeypatch
):
    monkeypatch.setattr(f"{STALE_LEASES}._SILENCE", 0.2)
    end = await add_relay(url, "dead", DAY)
    sink = Sink()
    async with make_bus(url, sink, relay_interval=0.1) as bus:
        await bus.publish(item(1))
        await eventually(lambda: list_warnings(caplog))
        assert await asyncio.to_thread(run, ["outbox", "status", "--url", url]) == 0
        assert end in capfd.readouterr().out
        assert not sink.data
        [warning] = list_warnings(caplog)
        await sql(url, warning.partition("with: ")[2])
        await eventually(lambda: sink.data == [1])
