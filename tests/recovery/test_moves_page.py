"""Runs each command of the pages about moving data and changing handlers as it is printed."""

import asyncio
import os
import re
import sys
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa
from fastapi import FastAPI

from tests.events.outbox.support import until_status
from tests.support.databases import mariadb_server, postgres_server
from tests.support.manual import ROOT, fences, run
from tests.support.nats_servers import nats_server
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually, open_stream, read_until, serve_app
from tidegate import EventBus, Live, event
from tidegate.events import RawEvent, Retry

pytestmark = pytest.mark.timeout(600)

# In the page's order. A new block fails here until it has a name and a test.
(
    RESTORE_POSTGRES,
    RESTORE_MARIADB,
    RESTORE_SQLITE,
    REPLAY,
    COPY_POSTGRES,
    EMPTY_POSTGRES_COPY,
    COPY_MARIADB,
    COPY_SQLITE,
    CHECK_COPY,
    FLUSH,
    CHECK_SQLITE,
    MOVE_SQLITE,
    COPY_ROLES,
    MOVE_POSTGRES,
    ADVANCE_SEQUENCES,
    MOVE_MARIADB,
) = (fence.text for fence in fences(ROOT / "docs/operations/moves.md"))
(
    LIST_HANDLERS,
    HAND_OVER,
    LIST_GROUPS,
    REWIND_GROUP,
    REMOVE_GROUP,
    LIST_CONSUMERS,
    REMOVE_CONSUMER,
) = (fence.text for fence in fences(ROOT / "docs/operations/handler-changes.md"))

# The `nats` program takes a minute to build, so CI tests these steps through NATS's API instead.
needs_nats_cli = pytest.mark.matrix

RESYNC = b"state_resync_required"
RESET_SEQUENCES = """
SELECT setval(oid, 1, false) FROM pg_class WHERE relkind = 'S' AND starts_with(relname, 'tidegate_')
"""


@pytest.fixture
def shell(tmp_path):
    """A function that runs commands in the application's folder, and returns their output."""
    folders = [str(Path(sys.executable).parent), str(ROOT / ".tools/nats-cli"), *os.get_exec_path()]

    def run_commands(commands, **variables):
        command = ["bash", "-euo", "pipefail", "-c", commands]
        return run(command, tmp_path, PATH=os.pathsep.join(folders), **variables)

    return run_commands


@pytest.fixture
def sqlite_url(tmp_path):
    return f"sqlite:///{tmp_path}/app.db"


@pytest.fixture
def second_url(postgres):
    with postgres.temporary_database() as url:
        yield url


@pytest.fixture
def write_options(tmp_path):
    """A function that writes a MariaDB option file for a URL, and returns the database's name."""

    def write(name, url):
        parts = sa.make_url(url)
        options = f"[client]\nhost={parts.host}\nport={parts.port}\nuser={parts.username}\n"
        (tmp_path / name).write_text(options)
        return parts.database

    return write


@event("moves.checkout", channel="orders")
@dataclass
class Checkout:
    buyer: str


class Shop:
    """An application whose event ids come from its rows' ids, so a restore reuses them."""

    def __init__(self, url, broker=None):
        if url.startswith("sqlite"):
            self._engine = sa.create_engine(url, connect_args={"timeout": 60})
        elif url.startswith("mysql"):
            self._engine = sa.create_engine(url.replace("mysql:", "mysql+pymysql:"))
        else:
            self._engine = sa.create_engine(url.replace("postgresql:", "postgresql+psycopg:"))
        metadata = sa.MetaData()
        self._orders = sa.Table("orders", metadata, sa.Column("id", sa.Integer, primary_key=True))
        self.live = Live(self._engine, broker=broker, metadata=metadata)
        metadata.create_all(self._engine)

    @contextmanager
    def serve(self):
        app = FastAPI()
        self.live.channels(app, "/live")(lambda: ["orders"])
        try:
            with serve_app(app) as self._server:
                yield self
        finally:
            self._engine.dispose()

    def open_page(self, *headers):
        return open_stream(self._server.address, "/live", "Accept: text/event-stream", *headers)

    def sell(self, buyer):
        """Wait until a new order has reached a page, and return the header that resumes there."""
        with self.open_page() as page:
            read_until(page, b"\n\n", 90)
            with self._engine.begin() as connection:
                (number,) = connection.execute(self._orders.insert()).inserted_primary_key
                self.live.bus.publish_sync(Checkout(buyer), tx=connection, id=f"order:{number}")
            received = read_until(page, buyer.encode(), 90).decode()
        cursors = re.findall(r"^id: ?(\S+)", received, re.MULTILINE)
        return f"Last-Event-ID: {cursors[-1]}"

    def resume(self, cursor):
        with self.open_page(cursor) as page:
            return read_until(page, b"replay_complete", 90)


def lose_order(shell, url, broker=None):
    """Restore SQLite from before an order, and return the cursor of a page that shows it."""
    with Shop(url, broker).serve() as shop:
        shop.sell("first buyer")
    shell("sqlite3 app.db '.backup backup.db'")
    with Shop(url, broker).serve() as shop:
        cursor = shop.sell("lost buyer")
        shop.live.gateway.sync.revoke(user="mallory")
    shell(RESTORE_SQLITE)
    return cursor


def test_restore_of_sqlite(shell, sqlite_url):
    cursor = lose_order(shell, sqlite_url)
    with Shop(sqlite_url).serve() as shop:
        assert RESYNC in shop.resume(cursor)
        shop.sell("next buyer")


def crash_sqlite(shell, statements):
    """Run the `statements` in a process that exits without closing the database."""
    program = (
        "import os, sqlite3; connection = sqlite3.connect('app.db'); "
        f"connection.executescript({statements!r}); os._exit(0)"
    )
    shell('python -c "$PROGRAM"', PROGRAM=program)


@pytest.mark.parametrize("journal_mode", ["delete", "wal"])
def test_restore_of_sqlite_after_a_crash(shell, journal_mode):
    shell("sqlite3 app.db 'CREATE TABLE notes AS SELECT 1 AS version' '.backup backup.db'")
    # The last write exceeds the cache, so SQLite needs its journal to undo it.
    crash_sqlite(
        shell,
        f"PRAGMA journal_mode = {journal_mode}; UPDATE notes SET version = 2; "
        "PRAGMA cache_size = 5; BEGIN; UPDATE notes SET version = 3; "
        "CREATE TABLE filler AS SELECT randomblob(5000000)",
    )
    shell(RESTORE_SQLITE)
    assert shell("sqlite3 app.db 'SELECT version FROM notes'").strip() == "1"


def test_a_missing_backup_leaves_sqlite_intact(shell):
    crash_sqlite(shell, "PRAGMA journal_mode = wal; CREATE TABLE notes AS SELECT 1 AS version")
    shell(f"set +e\n{RESTORE_SQLITE}\ntrue")
    assert shell("sqlite3 app.db 'SELECT version FROM notes'").strip() == "1"


def test_restore_of_postgres(shell, postgres_url, second_url):
    with Shop(postgres_url).serve() as shop:
        shop.sell("first buyer")
    shell(f"pg_dump {postgres_url} > backup.sql")
    with Shop(postgres_url).serve() as shop:
        cursor = shop.sell("lost buyer")
    shell(RESTORE_POSTGRES, DATABASE_URL=second_url)
    with Shop(second_url).serve() as shop:
        assert RESYNC in shop.resume(cursor)
        shop.sell("next buyer")


@pytest.mark.backends
def test_restore_of_mariadb(shell, mariadb, write_options):
    url = mariadb.create_database()
    name = write_options("production.cnf", url)
    with Shop(url).serve() as shop:
        shop.sell("first buyer")
    shell(f"mariadb-dump --defaults-file=production.cnf {name} > backup.sql")
    with Shop(url).serve() as shop:
        cursor = shop.sell("lost buyer")
    mariadb.execute(f"DROP DATABASE {name}")
    mariadb.execute(f"CREATE DATABASE {name}")
    shell(RESTORE_MARIADB, DATABASE=name)
    with Shop(url).serve() as shop:
        assert RESYNC in shop.resume(cursor)
        shop.sell("next buyer")


@pytest.mark.parametrize(
    "start_broker", [redis_server, pytest.param(nats_server, marks=pytest.mark.backends)]
)
def test_restore_with_a_separate_broker(start_broker, shell, sqlite_url):
    with start_broker() as broker:
        asyncio.run(publish_order(create_worker(broker.url), "waiting"))
        cursor = lose_order(shell, sqlite_url, broker.url)
        with Shop(sqlite_url, broker.url).serve() as shop:
            with shop.open_page(cursor) as page:
                read_until(page, RESYNC, 90)
            assert RESYNC in shop.resume(cursor)
            shop.sell("next buyer")  # with the id of the lost event
            assert shop.live.gateway.sync.unrevoke(user="mallory")
        assert asyncio.run(work_until("waiting", create_worker(broker.url))) == ["waiting"]


def test_a_backup_without_our_rows_needs_another_prefix(shell, sqlite_url, redis_url):
    with Shop(sqlite_url, redis_url).serve() as shop:
        cursor = shop.sell("lost buyer")
    shell("rm app.db*")
    with Shop(sqlite_url, f"{redis_url}?prefix=restored").serve() as shop:
        assert RESYNC in shop.resume(cursor)
        shop.sell("next buyer")


def create_outbox_bus(database_url, redis_url, **options):
    events = {
        "database": {"url": database_url},
        "redis": {"url": redis_url},
        "transports": {"outbox": {"enabled": True}, "redis_stream": {"enabled": True}},
        "routing": [{"pattern": "order.*", "transports": ["outbox", "redis_stream"]}],
    }
    return EventBus.from_config({"events": events}, **options)


async def test_only_a_replay_redoes_a_redis_workers_lost_writes(shell, sqlite_url, redis_url):
    async def work(last):
        bus = create_outbox_bus(sqlite_url, redis_url)
        return await work_until(last, bus, publishes=True)

    since = datetime.now(UTC) - timedelta(minutes=1)
    publisher = create_outbox_bus(sqlite_url, redis_url)
    await publisher.create_tables()
    await work("handled")
    async with publisher:
        await publisher.publish(RawEvent("order.paid", "waiting"), key="7")
        await until_status(publisher.transports["outbox"], backlog=0)
    shell("sqlite3 app.db '.backup backup.db'")
    assert await work("lost") == ["waiting", "lost"]

    shell(RESTORE_SQLITE)
    assert await work("without a replay") == ["without a replay"]

    shell(RESTORE_SQLITE)
    shell(REPLAY, DATABASE_URL=sqlite_url, SINCE=f"{since:%Y-%m-%dT%H:%MZ}")
    assert await work("after a replay") == ["waiting", "after a replay"]


def create_mailer(url, sent, *, group="mail", fails=False):
    bus = EventBus.durable(url)
    retry = Retry(attempts=50, base=0.2)

    @bus.on("order.paid", name="mail", group=group, deduplicate=True, retry=retry)
    async def mail(order: str) -> None:
        sent.append(order)
        if fails and order == "retried":
            raise ConnectionError

    return bus


async def fill_outbox(url, *orders):
    """Leave a handled and a delayed event, try the `orders`, and return the delayed one's time."""
    tried = []
    due_at = datetime.now(UTC) + timedelta(days=3)
    bus = create_mailer(url, tried, fails=True)
    await bus.create_tables()
    async with bus:
        await bus.publish(RawEvent("order.paid", "delayed"), key="7", deliver_at=due_at)
        for order in "handled", *orders:
            await bus.publish(RawEvent("order.paid", order), key="7", id=order)
        await eventually(lambda: {"handled", *orders} <= set(tried), 90)
    return due_at


async def send_mail(url, **options):
    """Return all the mail that a worker sends up to a new order, which follows the waiting jobs."""
    sent = []
    async with create_mailer(url, sent, **options) as bus:
        await bus.publish(RawEvent("order.paid", "new"), key="7")
        await eventually(lambda: "new" in sent, 90)
        await until_status(bus.transports["outbox"], backlog=0, queued=0)
    return sent


def parse_counts(status):
    """Return the counts above 0 that `outbox status` has printed."""
    rows = re.findall(r"^(\w+) +(\d+) *$", status, re.MULTILINE)
    assert rows, status
    return {name: int(count) for name, count in rows if count != "0"}


@pytest.mark.parametrize("way", ["dump", "snapshot", "sqlite"])
async def test_a_copy_runs_no_job_of_production(way, shell, sqlite_url, postgres):
    with ExitStack() as stack:
        if way == "sqlite":
            production = sqlite_url
            staging = sqlite_url.replace("app.db", "staging.db")
        else:
            production = stack.enter_context(postgres.temporary_database())
            staging = stack.enter_context(postgres.temporary_database())
        await fill_outbox(production, "retried")
        if way == "snapshot":
            shell(MOVE_POSTGRES, OLD_URL=production, NEW_URL=staging)
        steps = {"dump": COPY_POSTGRES, "snapshot": EMPTY_POSTGRES_COPY, "sqlite": COPY_SQLITE}
        shell(steps[way], PRODUCTION_URL=production, STAGING_URL=staging)

        assert parse_counts(shell(CHECK_COPY, STAGING_URL=staging)) == {}
        assert await send_mail(staging) == ["new"]
        assert await send_mail(production) == ["retried", "new"]


async def test_a_restore_sends_an_event_again_that_was_in_the_outbox(shell, sqlite_url, redis_url):
    async def work(last):
        return await work_until(last, create_outbox_bus(sqlite_url, redis_url), publishes=True)

    await create_outbox_bus(sqlite_url, redis_url).create_tables()
    await work("handled")
    async with create_outbox_bus(sqlite_url, redis_url, relay=False) as publisher:
        await publisher.publish(RawEvent("order.paid", "unsent"), key="7")
    shell("sqlite3 app.db '.backup backup.db'")
    assert await work("lost") == ["unsent", "lost"]
    await work("later")  # or the relay would recognize the event in Redis's last batch

    shell(RESTORE_SQLITE)
    assert await work("after the restore") == ["unsent", "after the restore"]


@pytest.mark.backends
@pytest.mark.parametrize("error", ["already exists", "Unknown database"])
async def test_a_failed_mariadb_copy_drops_nothing(error, shell, mariadb, write_options):
    production = mariadb.create_database()
    await fill_outbox(production, "retried")
    name = write_options("production.cnf", production)
    write_options("staging.cnf", production)
    source = name if error == "already exists" else "mistyped"
    commands = f"set +e +o pipefail\n{COPY_MARIADB}"  # a terminal goes on after a failed command
    with pytest.raises(AssertionError, match=error):
        shell(commands, DATABASE=source, STAGING_DATABASE=name, STAGING_URL=production)
    assert await send_mail(production) == ["retried", "new"]


@pytest.mark.backends
async def test_a_mariadb_copy_runs_no_job_of_production(shell, mariadb, write_options):
    production = mariadb.create_database()
    staging = mariadb.create_database()
    await fill_outbox(production, "retried")
    shell(
        COPY_MARIADB,
        DATABASE=write_options("production.cnf", production),
        STAGING_DATABASE=write_options("staging.cnf", staging),
        STAGING_URL=staging,
    )

    assert parse_counts(shell(CHECK_COPY, STAGING_URL=staging)) == {}
    assert await send_mail(staging) == ["new"]
    assert await send_mail(production) == ["retried", "new"]


def test_recreated_tables_lose_their_grants_and_row_security(shell, postgres_url):
    def run_sql(statement):
        return shell('psql "$URL" -Atc "$SQL"', URL=postgres_url, SQL=statement).strip()

    read_access = (
        "SELECT has_table_privilege('public', oid, 'INSERT'), relrowsecurity "
        "FROM pg_class WHERE relname = 'tidegate_outbox'"
    )
    shell(ADVANCE_SEQUENCES, NEW_URL=postgres_url)  # also creates the tables
    run_sql("GRANT INSERT ON tidegate_outbox TO PUBLIC")
    run_sql("ALTER TABLE tidegate_outbox ENABLE ROW LEVEL SECURITY")
    assert run_sql(read_access) == "t|t"
    shell(EMPTY_POSTGRES_COPY, STAGING_URL=postgres_url)
    assert run_sql(read_access) == "f|f"


async def test_an_empty_staging_url_spares_the_default_database(shell, postgres_url):
    await fill_outbox(postgres_url)
    production = sa.make_url(postgres_url)
    shell(
        f"({EMPTY_POSTGRES_COPY}) || true",
        STAGING_URL="",
        PGHOST=production.host,
        PGPORT=str(production.port),
        PGUSER=production.username,
        PGPASSWORD=production.password or "",
        PGDATABASE=production.database,
    )
    assert shell(f"psql {postgres_url} -Atc 'SELECT count(*) FROM tidegate_inbox'").strip() == "1"


def test_a_flush_leaves_no_rows_to_move(shell, sqlite_url, tmp_path):
    (tmp_path / "main.py").write_text(
        "import sqlalchemy, tidegate\n"
        "live = tidegate.Live(sqlalchemy.create_engine('sqlite:///app.db'))\n"
    )
    with Shop(sqlite_url).serve() as shop:
        shop.sell("first buyer")
    shell(FLUSH)
    assert parse_counts(shell(CHECK_SQLITE)) == {}


async def test_delayed_events_and_handled_ids_move_to_postgres(shell, sqlite_url, postgres_url):
    due_at = await fill_outbox(sqlite_url)
    assert parse_counts(shell(CHECK_SQLITE)) == {"delayed": 1}
    shell(MOVE_SQLITE, NEW_URL=postgres_url, PGTZ="Asia/Tokyo")

    sent = []
    async with create_mailer(postgres_url, sent) as bus:
        (row,) = await bus.transports["outbox"].admin.records("delayed")
        assert abs(row.due_at - due_at) < timedelta(minutes=1)
    shell(f"psql {postgres_url} -c 'UPDATE tidegate_outbox SET due_at = now()'")
    async with create_mailer(postgres_url, sent) as bus:
        for order in "handled", "new":
            await bus.publish(RawEvent("order.paid", order), key="7", id=order)
        await eventually(lambda: {"delayed", "new"} <= set(sent), 90)
    assert sorted(sent) == ["delayed", "new"]


def test_pages_and_jobs_continue_in_another_cluster(shell, postgres_url):
    with Shop(postgres_url).serve() as shop:
        cursor = shop.sell("first buyer")
    asyncio.run(fill_outbox(postgres_url, "retried"))
    with postgres_server() as cluster:
        new_url = cluster.create_database()
        shell(MOVE_POSTGRES, OLD_URL=postgres_url, NEW_URL=new_url)
        assert asyncio.run(send_mail(new_url)) == ["retried", "new"]
        with Shop(new_url).serve() as shop:
            shop.sell("next buyer")
            replay = shop.resume(cursor)
    assert b"next buyer" in replay
    assert RESYNC not in replay


async def test_a_new_cluster_needs_the_roles_first(shell):
    with postgres_server() as old_cluster, postgres_server() as new_cluster:
        old_url = old_cluster.create_database()
        old_cluster.execute("CREATE ROLE shop LOGIN")
        old_cluster.execute(f"ALTER DATABASE {sa.make_url(old_url).database} OWNER TO shop")
        await fill_outbox(old_url.replace("postgres@", "shop@"), "retried")
        with pytest.raises(AssertionError, match='role "shop" does not exist'):
            shell(MOVE_POSTGRES, OLD_URL=old_url, NEW_URL=new_cluster.create_database())

        new_url = new_cluster.create_database()
        shell(COPY_ROLES + MOVE_POSTGRES, OLD_URL=old_url, NEW_URL=new_url)
        assert await send_mail(new_url.replace("postgres@", "shop@")) == ["retried", "new"]


@pytest.mark.backends
def test_pages_resync_and_jobs_continue_on_another_mariadb(
    shell, mariadb, write_options, tmp_path, monkeypatch
):
    old_url = mariadb.create_database()
    name = write_options("production.cnf", old_url)
    with mariadb_server() as server:
        monkeypatch.setattr("tempfile.tempdir", str(tmp_path))  # for the history files
        with Shop(old_url).serve() as shop:
            cursor = shop.sell("first buyer")
            shop.live.gateway.sync.revoke(user="mallory")
        asyncio.run(fill_outbox(old_url, "retried"))
        new_url = old_url.replace(f":{mariadb.port}/", f":{server.port}/")
        write_options("new.cnf", new_url)
        server.execute(f"CREATE DATABASE {name}")
        mariadb.execute(f"CREATE FUNCTION {name}.tax() RETURNS INT RETURN 19")
        mariadb.execute(f"CREATE EVENT {name}.nightly ON SCHEDULE EVERY 1 DAY DO SELECT 1")
        shell(MOVE_MARIADB, DATABASE=name)
        server.execute(f"SELECT {name}.tax()")
        server.execute(f"SHOW CREATE EVENT {name}.nightly")

        assert asyncio.run(send_mail(new_url)) == ["retried", "new"]
        with Shop(new_url).serve() as shop:
            assert RESYNC in shop.resume(cursor)
            shop.sell("next buyer")
            assert shop.live.gateway.sync.unrevoke(user="mallory")


async def test_jobs_continue_after_a_move_without_sequences(shell, postgres_url):
    await fill_outbox(postgres_url)
    shell(f'psql {postgres_url} -c "{RESET_SEQUENCES}"')
    shell(ADVANCE_SEQUENCES, NEW_URL=postgres_url)
    assert await send_mail(postgres_url) == ["new"]


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
async def test_a_new_durable_group_gets_the_old_jobs(shell, database_url):
    await fill_outbox(database_url, "retried")
    sent = []
    async with create_mailer(database_url, sent, group="letters") as bus:
        await until_status(bus.transports["outbox"], lambda status: len(status.handlers) == 2)
        status = await asyncio.to_thread(shell, LIST_HANDLERS, DATABASE_URL=database_url)
        rows = re.findall(r"^(@\w+) +mail +(\w+)", status, re.MULTILINE)
        ids = {group: handler_id for handler_id, group in rows}
        assert set(ids) == {"mail", "letters"}, status
        assert sent == []
        await asyncio.to_thread(
            shell, HAND_OVER, DATABASE_URL=database_url, OLD_ID=ids["mail"], NEW_ID=ids["letters"]
        )
        await eventually(lambda: sent, 90)
    assert sent == ["retried"]


def create_worker(url, start_id="0"):
    server = "nats" if url.startswith("nats") else "redis"
    transport = {"nats": "jetstream", "redis": "redis_stream"}[server]
    events = {
        server: {"url": url},
        "transports": {transport: {"enabled": True, "start_id": start_id}},
        "default_transport": transport,
        "inbox": {"mode": "off"},
        "publish_timeout": 60,
    }
    return EventBus.from_config({"events": events})


async def publish_order(bus, order):
    async with bus:
        await bus.publish(RawEvent("order.paid", order), key="7")


async def work_until(last, bus, pattern="order.paid", *, publishes=False):
    """Return the orders that the group handles up to `last`, which the worker may publish."""
    handled = []

    async def bill(order: str) -> None:
        handled.append(order)

    bus.subscribe(pattern, bill, group="billing")
    async with bus:
        if publishes:
            await bus.publish(RawEvent("order.paid", last), key="7")
        await eventually(lambda: last in handled, 90)
    return handled


async def test_a_redis_group_is_rewound_and_removed(shell, redis_url, tmp_path):
    (tmp_path / "tidegate.toml").write_text(
        f'[events]\nredis.url = "{redis_url}"\ntransports.redis_stream.enabled = true\n'
    )
    await publish_order(create_worker(redis_url), "skipped")
    assert await work_until("new", create_worker(redis_url, "$"), publishes=True) == ["new"]

    (stream,) = re.findall(r"^(\S+) +\d+ +billing", shell(LIST_GROUPS), re.MULTILINE)
    variables = {"REDIS_URL": redis_url, "STREAM": stream, "GROUP": "billing"}
    shell(REWIND_GROUP, **variables)
    assert await work_until("new", create_worker(redis_url, "$")) == ["skipped", "new"]
    shell(REMOVE_GROUP, **variables)
    assert "billing" not in shell(LIST_GROUPS)


@needs_nats_cli
async def test_a_pattern_is_replaced_on_nats(shell):
    with nats_server() as server:
        url = server.url
        await work_until("old", create_worker(url, "$"), publishes=True)
        (old_consumer,) = shell(LIST_CONSUMERS, NATS_URL=url).split()
        await publish_order(create_worker(url), "waiting")
        assert await work_until("waiting", create_worker(url, "$")) == ["waiting"]
        shell(REMOVE_CONSUMER, NATS_URL=url, CONSUMER=old_consumer)
        handled = await work_until("new", create_worker(url, "$"), "order.*", publishes=True)
        assert handled == ["new"]
        (remaining,) = shell(LIST_CONSUMERS, NATS_URL=url).split()
        assert remaining != old_consumer
