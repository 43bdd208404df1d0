"""Faults that could stop a relay while it keeps its lease."""

import asyncio
from contextlib import closing, suppress
from uuid import uuid4

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import sessionmaker

from tests.events.outbox.support import (
    Sink,
    item,
    make_bus,
    postgres_only,
    servers_only,
    sql,
    sqlite_only,
    sync_engine,
    until_status,
)
from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.errors import DatabaseUnavailable
from tidegate.events import TransportUnavailable
from tidegate.events.transports import OutboxTransport


class FreezingProxy:
    """Stops forwarding on a connection, without closing it, once its client sends `trigger`."""

    def __init__(self, url):
        self.trigger, self._target, self._tasks = None, sa.make_url(url), []
        self.traffic = bytearray()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.url = str(self._target.set(port=self._server.sockets[0].getsockname()[1]))
        return self

    async def __aexit__(self, *_):
        self._server.close()
        while tasks := [task for task in self._tasks if task.cancel()]:
            await asyncio.wait(tasks)

    def _accept(self, reader, writer):
        self._tasks.append(asyncio.create_task(self._connect(reader, writer)))
        self._tasks[-1].add_done_callback(lambda _: writer.close())  # even if it never starts

    async def _connect(self, reader, writer):
        responses, requests = await asyncio.open_connection("127.0.0.1", self._target.port)
        with closing(requests):
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._forward(reader, requests))
                tasks.create_task(self._forward(responses, writer))

    async def _forward(self, reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if self.trigger is not None and self.trigger in data:
                    await asyncio.Event().wait()
                self.traffic += data
                writer.write(data)


async def finish(call):
    """Unlike `wait_for`, this also fails if the call ignores cancellation."""
    task = asyncio.create_task(call)
    await eventually(task.done)
    return task.result()


@servers_only
@pytest.mark.parametrize("statement", [b"SELECT", b"ROLLBACK"])
async def test_a_frozen_connection_times_out_and_is_replaced(url, statement, monkeypatch):
    async with FreezingProxy(url) as proxy, make_bus(proxy.url, relay=False) as bus:
        proxy.trigger = statement
        with monkeypatch.context() as patch:
            patch.setattr("tidegate.backends.sql.database.TIMEOUT", 0.5)
            with pytest.raises(DatabaseUnavailable):
                await finish(bus.admin.status())
        proxy.trigger = None
        await until_status(bus, backlog=0)


@servers_only
async def test_the_outbox_stops_while_the_database_is_frozen(url):
    async with FreezingProxy(url) as proxy:
        outbox = OutboxTransport(proxy.url)
        await outbox.start()
        await asyncio.gather(*(outbox.admin.status() for _ in range(3)))
        proxy.trigger = b""
        await finish(outbox.stop(1))


@sqlite_only
async def test_a_cancellation_inside_a_target_does_not_stop_the_relay(url):
    def reject(_):
        if len(sink.calls) == 1:
            raise asyncio.CancelledError

    sink = Sink(reject=reject)
    async with make_bus(url, sink, max_retries=1) as bus:
        await bus.publish(item(1))
        await until_status(bus, backlog=0, dead=0)
    assert sink.data == [1]


@sqlite_only
async def test_retries_for_an_unavailable_shard_do_not_starve_new_rows(url):
    sink = Sink(reject=lambda data: TransportUnavailable("shard") if data == "down" else None)
    async with make_bus(url, sink, batch_size=2) as bus:
        await bus.publish_batch(map(item, ["down", "up"] * 20))
        await eventually(lambda: len(sink.data) == 20)
        calls = len(sink.calls)
        await eventually(lambda: len(sink.calls) > calls + 2)
        await bus.publish(item("new"))
        await eventually(lambda: "new" in sink.data)


@sqlite_only
async def test_a_batch_that_neither_ends_nor_fails_is_reported(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.lane._STUCK_SECONDS", 0.1)
    sink = Sink()
    sink.gate.clear()
    async with make_bus(url, sink) as bus:
        faults = bus.inspector.health.faults
        await bus.publish(item(1))
        await eventually(lambda: any(fault.cause == "stuck" for fault in faults()))
        sink.gate.set()
        await eventually(lambda: not faults())


@sqlite_only
async def test_new_rows_wait_while_too_many_others_wait_for_a_retry(url, monkeypatch):
    monkeypatch.setattr("tidegate.events.outbox.relay.holds._MAX_HELD", 1)
    sink = Sink(reject={"down": TransportUnavailable("shard")}.get)
    async with make_bus(url, sink, batch_size=2) as bus:
        await bus.publish_batch(map(item, ["down", "up", "new"]))
        await eventually(lambda: ["down"] in sink.calls)
        assert sink.data == ["up"]
        sink.reject = lambda _: None
        await until_status(bus, backlog=0)
    assert sink.data == ["up", "down", "new"]


async def configure_another_role(url):
    role = f"bus_{uuid4().hex}"  # it cannot see the state of the handler's session
    await sql(url, f"CREATE ROLE {role} LOGIN IN ROLE pg_read_all_data, pg_write_all_data")
    return {
        "database": {"url": str(sa.make_url(url).set(username=role))},
        "publish_timeout": 30,
        "inbox": {"mode": "transactional"},
        "transports": {"outbox": {"enabled": True}},
        "routing": [{"pattern": "*", "transports": ["outbox", "memory"]}],
    }


@postgres_only
async def test_the_watchdog_does_not_log_in_without_the_handlers_listener(url, caplog):
    events = await configure_another_role(url)
    results = []
    async with FreezingProxy(url) as proxy:
        engine = sync_engine(proxy.url)
        sa.event.listen(engine, "do_connect", lambda *_: None)
        bus = EventBus.from_config({"events": events}, session_factory=sessionmaker(engine))

        @bus.on("item", group="g")
        def handler(tx):
            results.append(tx.scalar(sa.text("SELECT 'slow', pg_sleep(4)")))

        async with bus:
            await bus.publish(item(1))
            await eventually(lambda: results == ["slow"], 40)
    assert b"pg_sleep" in proxy.traffic
    assert b"pg_stat_activity" not in proxy.traffic
    assert caplog.text.count("cannot see the TLS settings") == 1


@postgres_only
@pytest.mark.parametrize("has_arguments", [False, True])
async def test_a_handlers_frozen_connection_is_replaced_if_it_has_another_role(url, has_arguments):
    events = await configure_another_role(url)
    statements = ["SELECT 'freezes'", "SELECT 'responds'"]
    results = []
    async with FreezingProxy(url) as proxy:
        proxy.trigger = b"freezes"
        engine = sync_engine(proxy.url)
        if has_arguments:  # the server has no TLS, so only a login with the arguments works
            tls_url = engine.url.update_query_dict({"sslmode": "require"})
            arguments = {"sslmode": "disable"}
            engine = sa.create_engine(tls_url, connect_args=arguments, poolclass=sa.NullPool)
        bus = EventBus.from_config({"events": events}, session_factory=sessionmaker(engine))

        @bus.on("item", group="g")
        def handler(tx):
            results.append(tx.scalar(sa.text(statements.pop(0))))

        async with bus:
            await bus.publish(item(1))
            await eventually(lambda: results == ["responds"], 40)
