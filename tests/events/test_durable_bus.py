"""`EventBus.durable`, a bus's default retry policy, and `create_tables`."""

import asyncio

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine
from typer.testing import CliRunner

from tests.events.outbox.support import MARIADB, item, postgres_only, sql, sync_engine, until_status
from tests.events.transports.durable.support import until
from tidegate import EventBus, Live
from tidegate.cli.commands.db import db
from tidegate.errors import InboxRetentionTooShort, InvalidConfig, SchemaMismatch
from tidegate.events import Retry
from tidegate.events.transports import OutboxTransport
from tidegate.testing import InterceptedBus, RecordingBus

pytestmark = pytest.mark.slow


def list_tables(url, schema=None):
    return sa.inspect(sync_engine(url)).get_table_names(schema)


def subscribe_failing(bus, **options):
    calls = []

    async def fail(data):
        calls.append(data)
        raise ConnectionError

    bus.subscribe("item", fail, **options)
    return calls


async def test_a_committed_event_waits_for_a_worker_and_is_retried(database_url):
    web = EventBus.durable(database_url)
    await asyncio.gather(web.create_tables(), web.create_tables())
    with sync_engine(database_url).connect() as connection:
        with connection.begin() as transaction:
            web.publish_sync(item("rolled back"), tx=connection)
            transaction.rollback()
        with connection.begin():
            web.publish_sync(item("paid"), tx=connection)
    worker = EventBus.durable(database_url)
    calls = subscribe_failing(worker, name="send")
    async with worker:
        await until(lambda: len(calls) >= 2)
    assert set(calls) == {"paid"}
    assert len(list_tables(database_url)) == 12


async def test_the_last_attempt_makes_a_dead_letter(sqlite_url):
    bus = EventBus.durable(sqlite_url, retry=Retry(attempts=3, base=0))
    bus.admin = bus.transports["outbox"].admin
    calls = subscribe_failing(bus, name="send")
    letters = []
    bus.subscribe("tidegate-dlq.item", lambda data: letters.append(data), name="keep")  # noqa: PLW0108
    await bus.create_tables()
    async with bus:
        await bus.publish(item(1))
        await until_status(bus, dead=1, backlog=0)
    assert (calls, letters) == ([1, 1, 1], [1])


@pytest.fixture
def sqlite_url(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"


@pytest.mark.parametrize(
    ("create", "own", "attempts"),
    [
        (EventBus.durable, None, 10),
        (lambda url: EventBus.durable(url, retry=None), None, 10),
        (EventBus.durable, Retry(attempts=1), 1),
        (lambda _: EventBus(retry=Retry(attempts=3)), None, 3),
        (lambda _: EventBus(), None, 1),
    ],
)
async def test_a_handlers_policy_wins_over_the_buss(sqlite_url, tmp_path, create, own, attempts):
    bus = create(sqlite_url)
    calls = subscribe_failing(bus, retry=own)
    async with InterceptedBus(bus) as intercepted:
        await bus.create_tables()
        await bus.publish(item(1))
        with pytest.raises(ConnectionError):
            await intercepted.settled()
    assert len(calls) == attempts
    assert not (tmp_path / "shop.db").exists()


async def test_a_recording_bus_has_the_same_policy(sqlite_url):
    bus = RecordingBus.durable(sqlite_url)
    calls = subscribe_failing(bus)
    with pytest.raises(ConnectionError):
        async with bus:
            await bus.publish(item(1))
    assert len(calls) == 10


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"retry": 3}, "must be a Retry"),
        ({"retry": 0}, "must be a Retry"),
        ({"routes": []}, "from_config"),
        ({"config": None}, "from_config"),
    ],
)
def test_wrong_options_are_refused_at_once(sqlite_url, options, message):
    with pytest.raises(TypeError, match=message):
        EventBus.durable(sqlite_url, **options)


async def test_the_environment_changes_nothing(sqlite_url, tmp_path, monkeypatch):
    monkeypatch.setenv("TIDEGATE__EVENTS__DATABASE__URL", f"sqlite:///{tmp_path}/other.db")
    await EventBus.durable(sqlite_url).create_tables()
    assert not (tmp_path / "other.db").exists()
    assert len(list_tables(sqlite_url)) == 12


@postgres_only
async def test_the_tables_are_in_the_given_schema(database_url):
    bus = EventBus.durable(database_url, schema="plumbing")
    with pytest.raises(SchemaMismatch, match="missing in the schema 'plumbing'"):
        await bus.start()
    await bus.create_tables()
    async with bus:
        await bus.create_tables()  # also beside a running relay
        await bus.publish(item(1))
    assert (len(list_tables(database_url, "plumbing")), list_tables(database_url)) == (12, [])
    with pytest.raises(SchemaMismatch, match=r'search path is "\$user", public'):
        await EventBus.durable(database_url).start()


@postgres_only
async def test_the_command_adds_the_broker_only_without_the_option(database_url):
    count_functions = "SELECT count(*) FROM pg_proc WHERE starts_with(proname, 'tidegate_')"

    async def upgrade(*options):
        arguments = ["upgrade", "--url", database_url, *options]
        assert (await asyncio.to_thread(CliRunner().invoke, db, arguments)).exit_code == 0
        return len(list_tables(database_url))

    assert await upgrade("--no-broker") == 12
    assert await sql(database_url, count_functions) == [(0,)]
    assert await upgrade() == await upgrade("--no-broker") == 24


async def test_an_outbox_that_was_passed_as_a_transport_gets_its_tables(sqlite_url):
    await EventBus(transports=[OutboxTransport(sqlite_url)]).create_tables()
    assert len(list_tables(sqlite_url)) == 12


async def test_a_bus_without_a_database_has_no_tables():
    with pytest.raises(InvalidConfig, match=r"EventBus\.durable"):
        await EventBus().create_tables()


async def test_lives_bus_names_lives_way(sqlite_url):
    live = Live(sync_engine(sqlite_url), metadata=sa.MetaData())
    with pytest.raises(InvalidConfig, match=r"Live needs more.*create_all"):
        await live.bus.create_tables()
    assert list_tables(sqlite_url) == []


@pytest.mark.parametrize("build", [sa.create_engine, create_async_engine, sa.make_url])
def test_an_engine_or_its_url_is_refused_with_the_fix(build):
    with pytest.raises(InvalidConfig, match=r"render_as_string.*connect_args") as raised:
        EventBus.durable(build("postgresql+psycopg://shop:secret@db.invalid/shop"))
    assert "secret" not in str(raised.value)


async def test_a_string_that_also_offers_its_parsed_url_is_accepted(tmp_path):
    class Dsn(str):
        __slots__ = ()
        url = property(sa.make_url)

    url = f"sqlite:///{tmp_path / 'shop.db'}"
    await EventBus.durable(Dsn(url)).create_tables()
    assert "tidegate_outbox" in list_tables(url)


async def test_the_longest_name_is_stored_and_a_longer_name_is_refused(database_url):
    bus = EventBus.durable(database_url)
    await bus.create_tables()
    is_mysql = sync_engine(database_url).dialect.name in ("mysql", "mariadb")
    limit = 65_535 if is_mysql else 1024 * 1024
    longest = "€" + "x" * (limit - 3)

    async def start_with_longer_name():
        other = EventBus.durable(database_url)
        subscribe_failing(other, name=longest + "x")
        async with other:
            pass

    with pytest.raises(ValueError, match=f"{limit + 1:,} bytes"):
        await start_with_longer_name()
    calls = subscribe_failing(bus, name=longest)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)
        status = await bus.transports["outbox"].admin.status()
    assert [handler.name for handler in status.handlers] == [longest]


@pytest.mark.parametrize("database_url", [MARIADB], indirect=True)
async def test_tables_that_were_converted_to_another_collation_are_relayed(database_url):
    bus = EventBus.durable(database_url)
    await bus.create_tables()
    convert = "CONVERT TO CHARACTER SET utf8mb4 COLLATE utf8mb4_unicode_ci"
    for table in list_tables(database_url):
        await sql(database_url, f"ALTER TABLE {table} {convert}")
    calls = subscribe_failing(bus)
    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)


@pytest.mark.parametrize(("options", "kept"), [({}, 1), ({"completed_ttl": 0}, 0)])
async def test_a_setting_of_the_outbox_applies(sqlite_url, options, kept):
    bus = EventBus.durable(sqlite_url, **options)
    calls = subscribe_failing(bus)
    await bus.create_tables()
    async with bus:
        await bus.publish(item(1))
        await until(lambda: calls)
        assert len(await bus.transports["outbox"].admin.records("completed")) == kept


async def test_inbox_retention_must_outlast_the_retries(sqlite_url):
    def create_bus(**options):
        bus = EventBus.durable(sqlite_url, retry=Retry(attempts=400), **options)
        subscribe_failing(bus, deduplicate=True)
        return bus

    await create_bus().create_tables()
    async with create_bus(inbox_retention="30d"):
        pass
    with pytest.raises(InboxRetentionTooShort, match="604800 s"):
        await create_bus().start()


@pytest.mark.parametrize(
    ("options", "error", "message"),
    [
        ({"max_retries": 3}, TypeError, r"max_retries=.*retry=Retry"),
        ({"completed_ttl": "a month"}, InvalidConfig, "completed_ttl"),
        ({"inbox_retention": 0}, InvalidConfig, "retention"),
        ({"enabled": False}, TypeError, "enabled"),
        ({"sink": "live"}, TypeError, "sink"),
    ],
)
def test_a_wrong_setting_is_refused_by_name(sqlite_url, options, error, message):
    with pytest.raises(error, match=message):
        EventBus.durable(sqlite_url, **options)


def test_relay_also_applies_to_an_outbox_that_was_passed_as_a_transport(sqlite_url):
    outbox = OutboxTransport(sqlite_url)
    EventBus.durable(sqlite_url, transports=[outbox], relay=False)
    assert not outbox.runs_relay


def test_a_setting_is_refused_beside_an_outbox_that_would_ignore_it(sqlite_url):
    other = OutboxTransport(sqlite_url, name="archive")
    bus = EventBus.durable(sqlite_url, transports=iter([other]), completed_ttl="30d")
    assert bus.transports["archive"] is other
    with pytest.raises(TypeError, match=r"completed_ttl.*OutboxTransport"):
        EventBus.durable(sqlite_url, transports=[OutboxTransport(sqlite_url)], completed_ttl="30d")


def test_a_subclass_keeps_the_arguments_of_its_constructor(sqlite_url):
    class BatchingBus(EventBus):
        def __init__(self, *, batch_size=1, max_retries=0, **options):
            super().__init__(**options)
            self.limits = batch_size, max_retries

    assert BatchingBus.durable(sqlite_url, batch_size=50, max_retries=3).limits == (50, 3)
