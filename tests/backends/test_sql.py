"""The SQL connection policy for each of its users, and the URL forms that reach a server."""

import asyncio
import gc
import itertools
import socket
import sys
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import psycopg
import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import sessionmaker

from tests.events.outbox.orders import Base, Order
from tests.events.outbox.support import (
    ASYNC_DRIVERS,
    Sink,
    create_tables,
    item,
    make_bus,
    postgres_only,
    sql,
    sync_engine,
    with_driver,
)
from tests.support.databases import pgbouncer
from tests.support.servers import eventually
from tidegate import EventBus
from tidegate.backends.sql.database import Database
from tidegate.errors import DatabaseUnavailable, InvalidConfig
from tidegate.events import RawEvent, Retry
from tidegate.events.sql import upgrade

LONG = pytest.mark.long
servers = pytest.mark.parametrize(
    "database_url",
    ["postgresql", pytest.param("mariadb", marks=LONG), pytest.param("mysql", marks=LONG)],
    indirect=True,
)


@pytest.fixture
async def url(database_url):
    await create_tables(database_url)
    Base.metadata.create_all(sync_engine(database_url))
    return database_url


class Proxy:
    """A silenced connection forwards nothing ever again, not even its end.

    The first connection to send `trigger` is silenced, and so are new ones while `down` is set.
    """

    def __init__(self, url):
        self.trigger, self.down, self.connections = None, False, []
        self._target, self._silenced, self._tasks = sa.make_url(url), set(), []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._accept, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        self.url = str(self._target.set(port=self.port))
        return self

    async def __aexit__(self, *_):
        # asyncio sets up an accepted socket one iteration later, and leaks it if the server has
        # closed meanwhile. So stop accepting first.
        asyncio.get_running_loop().remove_reader(self._server.sockets[0].fileno())
        await asyncio.sleep(0)
        self._server.close()
        await asyncio.sleep(0.05)
        self.disconnect()
        await asyncio.gather(*self._tasks)

    def silence(self):
        self._silenced.update(self.connections)

    def disconnect(self):
        for writer in itertools.chain(*self.connections):
            writer.close()

    async def _accept(self, reader, writer):
        self._tasks.append(asyncio.current_task())
        responses, requests = await asyncio.open_connection("127.0.0.1", self._target.port)
        self.connections.append(pair := (writer, requests))
        if not self._server.is_serving():
            self.disconnect()
        if self.down:
            self._silenced.add(pair)
        await asyncio.gather(
            self._copy(pair, reader, requests), self._copy(pair, responses, writer)
        )

    async def _copy(self, pair, reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                if self.trigger and self.trigger in data:
                    self.trigger = None
                    self._silenced.add(pair)
                if pair not in self._silenced and not writer.is_closing():
                    writer.write(data)
        if pair not in self._silenced:
            writer.close()


async def inject(fault, proxy, url, caplog=None):
    """Start a fault, and end it for new connections once it has been logged."""
    if fault == "closed":
        proxy.disconnect()
    elif fault == "silent":
        proxy.silence()
    elif fault == "partition":
        proxy.down = True
        proxy.silence()
        await eventually(lambda: "stopped responding" in caplog.text, 60)
        proxy.down = False
    else:
        server, name = url.rsplit("/", 1)
        change = "SET GLOBAL transaction_read_only = {}"
        if url.startswith("postgres"):
            change = f"ALTER DATABASE {name} SET default_transaction_read_only = {{}}"
            url = f"{server}/postgres"
        elif await sql(url, "SHOW VARIABLES LIKE 'tx_read_only'"):
            change = "SET GLOBAL tx_read_only = {}"
        with sync_engine(url, isolation_level="AUTOCOMMIT").connect() as admin:
            admin.exec_driver_sql(change.format("on"))
            try:
                proxy.disconnect()
                await eventually(lambda: "only transaction" in caplog.text.lower(), 60)
            finally:
                admin.exec_driver_sql(change.format("off"))


async def until_orders(url, count):
    async with asyncio.timeout(60):
        while len(await sql(url, "SELECT * FROM orders")) != count:  # noqa: ASYNC110
            await asyncio.sleep(0.15)


def make_worker(url, redis_url, **options):
    events = {
        "database": {"url": url},
        "redis": {"url": redis_url},
        "transports": {"redis_stream": {"enabled": True}},
        "default_transport": "redis_stream",
        "inbox": {"mode": "transactional"},
    }
    return EventBus.from_config({"events": events}, **options)


@asynccontextmanager
async def run_worker(kind, url, redis_url, direct_url):
    """Run a handler that has a single attempt to execute the statement in each event."""

    async def awaits(statement, tx):
        await tx.execute(sa.text(statement))

    def blocks(statement, tx):
        tx.execute(sa.text(statement))

    async def leased(statement):
        await sql(direct_url, statement)

    async with AsyncExitStack() as stack:
        factory = None
        if kind == "own async":
            engine = create_async_engine(with_driver(url, ASYNC_DRIVERS))
            stack.push_async_callback(engine.dispose)
            factory = async_sessionmaker(engine)
        elif kind == "own plain":
            engine = sa.create_engine(with_driver(url))
            stack.callback(engine.dispose)
            factory = sessionmaker(engine)
        bus = make_worker(url, redis_url, session_factory=factory)
        handler = {"async": awaits, "plain": blocks, "lease": leased}[kind.split()[-1]]
        bus.subscribe(kind.replace(" ", "."), handler, group="g", retry=Retry(attempts=1))
        async with bus:
            yield lambda statement: bus.publish(RawEvent(kind.replace(" ", "."), statement))


INSERT = "INSERT INTO orders (total) VALUES (0)"
KINDS = ["async", "plain", "own async", "own plain", "lease"]
FAULTS = ["closed", "silent", "read-only", pytest.param("partition", marks=LONG)]


@servers
@pytest.mark.parametrize("fault", FAULTS)
async def test_handlers_recover(url, redis_url, fault, caplog):
    async with Proxy(url) as proxy, AsyncExitStack() as stack:
        workers = [
            await stack.enter_async_context(run_worker(kind, proxy.url, redis_url, url))
            for kind in KINDS
        ]
        await asyncio.gather(*(run(INSERT) for run in workers))
        await until_orders(url, len(KINDS))
        before = len(proxy.connections)
        injection = asyncio.create_task(inject(fault, proxy, url, caplog))
        if fault == "read-only":
            await eventually(proxy.connections[before - 1][0].is_closing)
        await asyncio.gather(*(run(INSERT) for run in workers), injection)
        await until_orders(url, 2 * len(KINDS))


@LONG
@servers
async def test_a_silent_login_of_the_applications_engine_is_retried(url, redis_url):
    async with Proxy(url) as proxy, run_worker("own plain", proxy.url, redis_url, url) as run:
        before, proxy.down = len(proxy.connections), True
        proxy.disconnect()
        await run(INSERT)
        await eventually(lambda: len(proxy.connections) > before)
        proxy.down = False
        await until_orders(url, 1)


@postgres_only
async def test_a_silenced_transaction_releases_its_locks_and_costs_no_attempt(url, redis_url):
    async def check(kind, trigger):
        async with Proxy(url) as proxy, run_worker(kind, proxy.url, redis_url, url) as run:
            proxy.trigger = trigger
            await run(INSERT)
            await until_orders(url, 4)
            assert proxy.trigger is None

    await asyncio.gather(
        *map(check, KINDS[:4], [b"COMMIT;", b"orders", b"orders", b"COMMIT"], strict=True)
    )


@servers
@pytest.mark.parametrize("kind", ["async", "plain"])
@pytest.mark.parametrize("losses", [1, 1000])
async def test_a_lost_connection_costs_no_attempt_unless_it_recurs(url, redis_url, kind, losses):
    calls = []

    def blocks(_, tx):
        calls.append(None)
        if len(calls) <= losses:
            loop.call_soon_threadsafe(proxy.disconnect)
            while True:
                tx.execute(sa.text("SELECT 1"))
        tx.execute(sa.text(INSERT))

    async def awaits(data, tx):
        await tx.run_sync(lambda session: blocks(data, session))

    loop = asyncio.get_running_loop()
    async with Proxy(url) as proxy:
        bus = make_worker(proxy.url, redis_url)
        handler = awaits if kind == "async" else blocks
        bus.subscribe("item", handler, group="g", retry=Retry(attempts=1))
        async with bus:
            await bus.publish(item(1))
            outcomes = bus.transports["redis_stream"].readings
            expected = ("handled",) if losses == 1 else ("dead",)
            await eventually(lambda: expected in outcomes()["events_consumed"], 60)
    assert len(calls) == min(losses + 1, 4)


@postgres_only
@pytest.mark.parametrize(("source", "outcome"), [("server", "dead"), ("driver", "handled")])
async def test_a_socket_that_psycopg_finds_closed_costs_no_attempt(url, redis_url, source, outcome):
    """After a reset, poll() can report an error before libpq reads it. The timing is simulated."""
    calls = []

    def fail_while_waiting(cursor, *_):
        cursor.connection.pgconn.send_query(b"SELECT 1")
        raise psycopg.OperationalError("connection socket closed")

    def handler(_, tx):
        calls.append(None)
        if len(calls) == 1:
            if source == "driver":
                sa.event.listen(tx.get_bind(), "do_execute", fail_while_waiting, once=True)
            tx.execute(sa.text("DO $$ BEGIN RAISE 'connection socket closed'; END $$"))
        tx.execute(sa.text(INSERT))

    bus = make_worker(url, redis_url)
    bus.subscribe("item", handler, group="g", retry=Retry(attempts=1))
    async with bus:
        await bus.publish(item(1))
        readings = bus.transports["redis_stream"].readings
        await eventually(lambda: {("handled",), ("dead",)} & set(readings()["events_consumed"]), 60)
        assert (outcome,) in readings()["events_consumed"]
    assert len(calls) == (2 if source == "driver" else 1)


@postgres_only
async def test_a_disk_that_fills_during_a_handler_costs_no_attempt(url, redis_url):
    await sql(url, "CREATE SEQUENCE calls")
    async with run_worker("async", url, redis_url, url) as run:
        await run(
            f"DO $$ BEGIN IF nextval('calls') = 1 THEN RAISE disk_full; END IF; {INSERT}; END $$"
        )
        await until_orders(url, 1)


@servers
@pytest.mark.parametrize("fault", FAULTS)
async def test_the_relay_and_publishers_recover(url, fault, caplog):
    sink = Sink()
    async with Proxy(url) as proxy, make_bus(proxy.url, sink) as bus:
        await bus.publish(item(1))
        await eventually(lambda: sink.data)
        await inject(fault, proxy, url, caplog)
        with sync_engine(url).begin() as tx:
            bus.publish_sync(item(2), tx=tx)
        await eventually(lambda: 2 in sink.data, 60)
        await bus.publish(item(3))
        await eventually(lambda: 3 in sink.data, 60)
    assert "lost its lease" not in caplog.text


@servers
async def test_waiting_for_a_row_lock_is_no_fault(url, redis_url, caplog):
    await sql(url, INSERT)
    outbox = make_bus(url, relay=False, publish_timeout=2)
    bus = make_worker(url, redis_url)

    @bus.on("item", group="g", retry=Retry(attempts=1))
    async def change(_, tx):
        (await tx.get(Order, 1)).total = 2
        tx.add(Order(total=0))
        await outbox.publish(item(2), tx=tx)

    async with outbox, bus, run_worker("plain", url, redis_url, url) as run:
        with sync_engine(url).begin() as holder:
            holder.exec_driver_sql("UPDATE orders SET total = 1")
            await run("UPDATE orders SET total = 3 WHERE id = 1")
            await bus.publish(item(1))
            await asyncio.sleep(4)  # longer than a silent connection lasts
        await until_orders(url, 2)
    assert not caplog.text


@pytest.mark.parametrize("iterations", range(4))
async def test_the_proxy_closes_a_connection_that_arrives_as_it_stops(postgres_url, iterations):
    async with Proxy(postgres_url) as proxy:
        client = socket.create_connection(("127.0.0.1", proxy.port), timeout=10)
        for _ in range(iterations):
            await asyncio.sleep(0)
    with client, suppress(ConnectionResetError):
        assert await asyncio.to_thread(client.recv, 1) == b""


async def test_a_connection_whose_setup_fails_is_closed(postgres_url):
    database, drivers = Database(postgres_url), []

    @sa.event.listens_for(database.engine.sync_engine, "connect")
    def fail(connection, _):
        drivers.append(connection.driver_connection)
        raise ConnectionResetError

    with pytest.raises(DatabaseUnavailable):
        async with database.connect():
            pass
    await database.close()
    assert drivers[0].is_closed()


@LONG
@postgres_only
async def test_slow_and_silent_behind_a_pooler(url):
    with pgbouncer(url) as pooled:
        async with Proxy(pooled) as proxy:
            database = Database(proxy.url)
            async with database.connect() as connection:
                await connection.exec_driver_sql("SELECT pg_sleep(14)")
            proxy.silence()
            with pytest.raises(DatabaseUnavailable, match="stopped responding"):
                async with database.connect() as connection:
                    await connection.exec_driver_sql("SELECT 1")
            await database.close()


@postgres_only
async def test_handlers_get_the_configured_isolation_and_do_not_conflict(url, redis_url):
    name = sa.make_url(url).database
    await sql(url, f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    await sql(url, "ANALYZE")
    bus, levels, barrier = make_worker(url, redis_url), set(), asyncio.Barrier(4)

    @bus.on("item", group="g", concurrency=4, retry=Retry(attempts=1))
    async def insert(_, tx):
        levels.add(await tx.scalar(sa.text("SHOW transaction_isolation")))
        await tx.execute(sa.text(INSERT))
        await barrier.wait()

    async with bus:
        await bus.publish_batch([item(1)] * 12)
        await until_orders(url, 12)
    assert levels == {"serializable"}


DJANGO = """
import asyncio
import gc, sys, pymysql, sqlalchemy
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection, transaction
from tidegate import EventBus
from tidegate.events import RawEvent, Retry

pymysql.install_as_MySQLdb()
url = sqlalchemy.make_url(sys.argv[1])
settings.configure(DATABASES={"default": {
    "ENGINE": "django.db.backends." + url.drivername, "NAME": url.database, "USER": url.username,
    "HOST": url.host, "PORT": url.port,
}})

@transaction.atomic
def blocks(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)

async def awaits(statement):
    await sync_to_async(blocks)(statement)

async def main():
    bus = EventBus()
    for handler in blocks, awaits:
        bus.subscribe("item", handler, retry=Retry(attempts=2, base=0.01))
    async with bus:
        while line := await asyncio.to_thread(sys.stdin.readline):
            await bus.publish(RawEvent("item", line))

asyncio.run(main())
"""


@servers
async def test_django_handlers_recover(url):
    async with Proxy(url) as proxy:
        command = sys.executable, "-c", DJANGO, proxy.url
        worker = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.PIPE)

        def run(statement):
            worker.stdin.write(statement.encode() + b"\n")

        faults = [list, proxy.disconnect, proxy.silence]
        if url.startswith("postgres"):
            faults.append(lambda: run("SET default_transaction_read_only = on"))
        commit = b"COMMIT" if url.startswith("postgres") else b"\x03COMMIT"  # not AUTOCOMMIT
        faults.append(lambda: setattr(proxy, "trigger", commit))
        try:
            for done, fault in enumerate(faults, 1):
                fault()
                run(INSERT)
                await until_orders(url, 2 * done)
                await asyncio.sleep(0.1)  # lets the proxy forward the response to the COMMIT
        finally:
            worker.kill()
            await worker.communicate()
            worker.stdin.close()


async def check_url(url):
    database = Database(url)
    EventBus.from_config({"events": {"database": {"url": url}}})
    await upgrade(url)
    engine = database.create_sync_engine()
    with engine.connect() as connection:
        connection.exec_driver_sql("SELECT * FROM tidegate_outbox")
    engine.dispose()


@pytest.mark.parametrize(
    "form",
    [
        "postgresql+asyncpg://postgres@/{name}?host={down}&host={up}&ssl=false",
        "postgresql://postgres@/{name}?host=127.0.0.1,127.0.0.1&port={closed},{port}",
        "postgres://postgres:a%2Fb,c@{down},{up}/{name}?target_session_attrs=read-write",
        "pgsql://{up}/{name}?user=postgres&prepareThreshold=0&options=-csearch_path%3Dpublic",
        "postgis://postgres@{up}/{name}?currentSchema=public&tcp_user_timeout=9000",
        "postgresql://postgres@{up}/{name}?schema=public&pgbouncer=true&connection_limit=1",
    ],
)
async def test_postgres_url_forms(postgres_url, form):
    url = sa.make_url(postgres_url)
    with socket.socket() as refuses:
        refuses.bind(("127.0.0.1", 0))
        closed = refuses.getsockname()[1]
        hosts = {"up": f"127.0.0.1:{url.port}", "down": f"127.0.0.1:{closed}"}
        await check_url(form.format(name=url.database, port=url.port, closed=closed, **hosts))


@pytest.mark.parametrize("scheme", ["timescale", "mysqlgis"])
def test_ignored_options_are_reported_once(scheme, caplog):
    for _ in range(2):
        Database(f"{scheme}://app:hunter2@127.0.0.1/shop?pool_timeout=1&sslmode=require")
    (message,) = caplog.messages
    assert message.startswith("Ignored the URL options pool_timeout for")
    assert "hunter2" not in message


@LONG
@pytest.mark.parametrize(
    "query",
    ["", "ssl-mode=REQUIRED", "ssl=true", "sslMode=PREFERRED", "useSSL=true&reconnect=true"],
)
async def test_the_first_login_to_mysql(mysql, query):
    url = mysql.create_database()
    user = sa.make_url(url).database
    mysql.execute(f"CREATE USER {user} IDENTIFIED BY 'example'")
    mysql.execute(f"GRANT ALL ON {user}.* TO {user}")
    with pytest.raises(DatabaseUnavailable, match="Access denied"):
        await upgrade(f"{url.replace('root', f'{user}:wrong')}?{query}")
    await check_url(f"{url.replace('root', f'{user}:example')}?{query}")


@LONG
async def test_mysql_tls_modes_are_enforced(mysql, mariadb):
    url, plain = mysql.create_database(), mariadb.create_database()
    ca = (await sql(url, "SELECT @@datadir"))[0][0] + "ca.pem"
    await check_url(f"{url}?ssl-mode=VERIFY_CA&ssl-ca={ca}")
    await check_url(f"{plain}?ssl-mode=PREFERRED")
    for query in "ssl-mode=VERIFY_CA", f"ssl-mode=VERIFY_IDENTITY&ssl-ca={ca}":
        with pytest.raises(DatabaseUnavailable, match="certificate"):
            await upgrade(f"{url}?{query}")
    with pytest.raises(DatabaseUnavailable):
        await upgrade(f"{plain}?ssl-mode=REQUIRED")
    with pytest.raises(InvalidConfig, match="TLS mode"):
        Database(f"{url}?ssl-mode=always")


async def test_a_cancelled_sqlite_connect_leaves_no_connection(tmp_path):
    async def borrow(database):
        async with database.connect():
            await asyncio.Event().wait()

    for turns in range(1, 40):
        database = Database(f"sqlite:///{tmp_path / 'database.db'}")
        task = asyncio.create_task(borrow(database))
        for _ in range(turns):
            await asyncio.sleep(0.0001)
        task.cancel()
        await asyncio.wait([task])
        await database.close()
    gc.collect()  # aiosqlite warns about an open connection, and a leaked thread fails the test
