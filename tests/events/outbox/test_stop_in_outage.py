"""A stop does not wait for a database that is down. ``test_handlers.py`` covers a locked one."""

import asyncio
from contextlib import contextmanager

import asyncpg
import pytest
import sqlalchemy as sa
from starlette.applications import Starlette

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import item, postgres_only, servers_only, sql, sync_engine
from tests.events.transports.durable.support import until
from tests.integration.proxy import proxy_to
from tidegate import EventBus, Live

FOREVER = 3600
"""As a timeout, it fails the test of a stop that waits for the database."""


@pytest.fixture(autouse=True)
def usual_timeout(monkeypatch):
    """Let `FOREVER` count as the default, so that no test has to measure time."""
    monkeypatch.setattr("tidegate.backends.sql.outage.USUAL_TIMEOUT", FOREVER)


@contextmanager
def behind_proxy(url):
    """Yield a proxy to the database, and the database's URL through it."""
    target = sa.make_url(url)
    with proxy_to((target.host, target.port)) as proxy:
        yield proxy, target.set(port=proxy.address[1]).render_as_string(hide_password=False)


class Call:
    """A handler whose call lasts until ``finish`` is set."""

    def __init__(self, bus, **options):
        self.started = asyncio.Event()
        self.finish = asyncio.Event()
        bus.subscribe("item", self.handle, name="work", **options)

    async def handle(self):
        self.started.set()
        await self.finish.wait()


@servers_only
@pytest.mark.parametrize("fault", ["down", "silence"])
async def test_a_stop_gives_up_a_finished_job(url, fault):
    with behind_proxy(url) as (proxy, proxied):
        bus = EventBus.durable(proxied)
        call = Call(bus, deduplicate=True)
        async with bus:
            await bus.publish(item(1))
            await call.started.wait()
            getattr(proxy, fault)()
            call.finish.set()
            await asyncio.wait_for(bus.stop(FOREVER), 20)
    assert len(await sql(url, "SELECT id FROM tidegate_outbox_job")) == 1


@postgres_only
async def test_a_longer_timeout_outlasts_an_outage(url):
    with behind_proxy(url) as (proxy, proxied):
        bus = EventBus.durable(proxied)
        call = Call(bus, deduplicate=True)
        async with bus:
            await bus.publish(item(1))
            await call.started.wait()
            proxy.down()
            stop = asyncio.create_task(bus.stop(2 * FOREVER))
            call.finish.set()
            await asyncio.sleep(3)  # the usual stop has given up by now
            assert not stop.done()
            proxy.up()
            await stop


@postgres_only
async def test_a_stop_gives_up_a_job_that_waits_for_its_claim(url):
    errors = []
    with behind_proxy(url) as (proxy, proxied):
        bus = EventBus.durable(proxied, error_sink=lambda error, _: errors.append(error))
        call = Call(bus, deduplicate=True)
        async with bus:
            with sync_engine(url).begin() as peer:
                peer.exec_driver_sql("LOCK tidegate_inbox IN EXCLUSIVE MODE")
                await bus.publish(item(1))
                await until(lambda: sql(url, "SELECT pid FROM pg_locks WHERE NOT granted"))
                proxy.silence()
                await bus.stop(8)  # raises if the call is still waiting then
    assert not call.started.is_set()
    assert await sql(url, "SELECT attempts FROM tidegate_outbox_job") == [(0,)]
    assert errors == []


@postgres_only
async def test_a_call_that_outlasts_the_outage_has_its_job_deleted(url):
    with behind_proxy(url) as (proxy, proxied):
        bus = make_bus(proxied)
        call = Call(bus)
        async with bus:
            await bus.publish(item(1))
            await call.started.wait()
            proxy.down()
            stop = asyncio.create_task(bus.stop(FOREVER))
            await asyncio.sleep(2.5)  # the stop notices the outage
            proxy.up()
            with sync_engine(url).begin() as peer:
                peer.exec_driver_sql("UPDATE tidegate_outbox_job SET slot = 1")
                await until(lambda: proxy.connections)
                await asyncio.sleep(1)  # and its end
                call.finish.set()
                await asyncio.sleep(1)
                assert not stop.done()
            await stop
    assert await sql(url, "SELECT id FROM tidegate_outbox_job") == []


@postgres_only
@pytest.mark.parametrize("error", [asyncpg.TooManyConnectionsError, asyncpg.InvalidPasswordError])
async def test_a_stop_waits_for_a_locked_server_that_refuses_new_logins(url, monkeypatch, error):
    async def refuse(**_):
        raise error

    bus = make_bus(url)
    call = Call(bus)
    async with bus:
        await bus.publish(item(1))
        await call.started.wait()
        with sync_engine(url).begin() as peer:
            peer.exec_driver_sql("UPDATE tidegate_outbox_job SET slot = 1")
            call.finish.set()
            await until(lambda: sql(url, "SELECT pid FROM pg_locks WHERE NOT granted"))
            monkeypatch.setattr("tidegate.backends.sql.drivers._connect_asyncpg", refuse)
            stop = asyncio.create_task(bus.stop(FOREVER))
            await asyncio.sleep(2.5)  # longer than a stop waits in an outage
            assert await sql(url, "SELECT pid FROM pg_locks WHERE NOT granted")
            assert not stop.done()
            monkeypatch.undo()
        await stop
    assert await sql(url, "SELECT id FROM tidegate_outbox_job") == []


@postgres_only
async def test_the_gateway_learns_of_the_outage_from_the_bus(url):
    app = Starlette()
    with behind_proxy(url) as (proxy, proxied):
        metadata = sa.MetaData()
        live = Live(sync_engine(proxied), metadata=metadata)
        live.channels(app)(lambda _: [])
        metadata.create_all(sync_engine(proxied))
        async with app.router.lifespan_context(app):
            node = live.gateway.node
            assert node.available
            proxy.silence()
            await live.bus.stop(FOREVER)
            assert not node.available  # so its own stop does not wait again
