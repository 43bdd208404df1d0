"""With the outbox and the broker in one database, a row moves to the history in one commit."""

from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from tests.events.outbox.support import Sink, live_bus, to_channels, until_history, until_status
from tests.support.databases import pgbouncer
from tests.support.postgres_servers import create_owned_database, query, query_in_thread
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.events.middleware import Middleware
from tidegate.events.sql import upgrade
from tidegate.events.transports import LiveTransport

SEPARATE_COMMITS = """SELECT count(*) FROM tidegate_broker_event
WHERE xmin::text NOT IN (SELECT xmin::text FROM tidegate_outbox_journal)"""


@pytest.fixture(params=["direct", pytest.param("pooled", marks=pytest.mark.backends)])
async def url(postgres, request):
    url = create_owned_database(postgres)
    await upgrade(url)
    with ExitStack() as stack:
        yield url if request.param == "direct" else stack.enter_context(pgbouncer(url))


@pytest.fixture
async def gateway(url):
    async with Gateway(url, drain_seconds=0, max_event_bytes=2000) as gateway:
        yield gateway


@pytest.mark.parametrize("other_targets", [0, 1])
async def test_no_event_is_stored_unless_its_row_is_recorded(url, gateway, other_targets, caplog):
    await query_in_thread(
        url, "ALTER TABLE tidegate_outbox_journal ADD CONSTRAINT broken CHECK (false)"
    )
    live = LiveTransport(url=url) if other_targets else LiveTransport(gateway)
    async with live_bus(url, live, *[Sink()] * other_targets, batch_size=700) as bus:
        await bus.publish_batch(to_channels(n, "a", "b") for n in range(800))
        await eventually(lambda: "broken" in caplog.text)
        assert not (await gateway.history("a")).publications
        await query_in_thread(url, "ALTER TABLE tidegate_outbox_journal DROP CONSTRAINT broken")
        await until_status(bus, backlog=0)
    for channel in "ab":
        await until_history(gateway, list(range(800)), channel)
    assert query(url, SEPARATE_COMMITS) == [(0,)]


async def test_middleware_runs_and_a_dead_row_leaves_a_gap(url, gateway, caplog):
    class Negate(Middleware):
        async def around_send(self, transport, frames, send):
            if transport != "live":
                return await send(frames)
            changed = [
                replace(frame, body=frame.body.replace(b'"n":', b'"n":-')) for frame in frames
            ]
            return [error for frame in changed for error in await send([frame])]

    for sign, channel, middlewares in (1, "a", []), (-1, "b", [Negate()]):
        async with live_bus(url, LiveTransport(gateway), middlewares=middlewares) as bus:
            await bus.publish_batch(
                to_channels(n, channel, text="x" * 3000 * (n == 3)) for n in range(1, 5)
            )
            await until_history(gateway, [sign, 2 * sign, "gap", 4 * sign], channel)
    assert query(url, SEPARATE_COMMITS) == [(2,)]
    assert "has lost events" not in caplog.text


async def test_a_mixed_case_schema_and_a_serializable_default(url):
    query(url, "ALTER ROLE CURRENT_USER SET default_transaction_isolation = serializable")
    query(url, "DROP TABLE tidegate_broker_event CASCADE")
    await upgrade(url, schema="Live")
    others = "SELECT pid FROM pg_stat_activity WHERE usename = user AND pid <> pg_backend_pid()"
    query(url, f"SELECT pg_terminate_backend(pid) FROM ({others}) pooled")
    gateway = Gateway(f"{url}?schema=Live", drain_seconds=0)
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        await bus.publish(to_channels(1))
        await until_history(gateway, [1])
    assert query(url, SEPARATE_COMMITS.replace("FROM ", 'FROM "Live".', 1)) == [(0,)]


async def test_session_settings_do_not_leak_through_pooler(url, gateway):
    async with live_bus(url, LiveTransport(gateway)) as bus:
        await gateway.publish("b", "item", 1)
        await bus.publish(to_channels(1))
        await until_history(gateway, [1])
    changed = "SELECT name FROM pg_settings WHERE source = 'session' AND name ~ 'jit|enable|plan'"
    assert [query(url, changed) for _ in range(20)] == [[]] * 20


async def test_a_broker_in_another_database_gets_the_events(gateway, postgres_url):
    await upgrade(postgres_url)
    async with live_bus(postgres_url, LiveTransport(gateway)) as bus:
        await bus.publish(to_channels(1))
        await until_history(gateway, [1])
