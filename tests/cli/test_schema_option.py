"""``--schema`` of the ``outbox`` commands and of ``relay``."""

import asyncio
import json
import subprocess
import sys

import pytest

from tests.events.outbox.support import item, sync_engine
from tests.events.transports.durable.support import until
from tests.support.servers import wait_until
from tidegate import EventBus
from tidegate.events import Permanent

SCHEMA = "Shop-events"
ROUTES = """
[events]
transports.outbox.enabled = true
routing = [{ pattern = "*", transports = ["outbox", "memory"] }]
"""


@pytest.fixture
def url(postgres_url):
    """A database whose only outbox is in `SCHEMA`."""
    asyncio.run(EventBus.durable(postgres_url, schema=SCHEMA).create_tables())
    return postgres_url


@pytest.fixture
def routes(tmp_path):
    path = tmp_path / "tidegate.toml"
    path.write_text(ROUTES, "utf-8")
    return path


async def add_dead_letters(url):
    async def ship(order):
        raise Permanent("no address")

    async def are_dead():
        return (await bus.transports["outbox"].admin.status()).dead == 2

    bus = EventBus.durable(url, schema=SCHEMA)
    bus.subscribe("item", ship)
    async with bus:
        await bus.publish_batch([item(1), item(2)])
        await until(are_dead)


def test_the_dlq_commands_need_only_the_database(url, cli):
    asyncio.run(add_dead_letters(url))

    def run(*arguments):
        done = cli("dlq", *arguments, "--url", url, "--schema", SCHEMA)
        assert done.returncode == 0, done.stderr
        return done.stdout

    first, second = json.loads(run("list", "--json"))
    assert "no address" in run("show", first["id"])
    assert run("requeue", first["id"]) == "Requeued 1 dead letter.\n"
    assert run("purge", second["id"]) == "Purged 1 dead letter.\n"


def test_the_outbox_commands_use_the_named_schema(url, cli):
    asyncio.run(add_dead_letters(url))
    asyncio.run(EventBus.durable(url).create_tables())

    def run(*arguments):
        done = cli("outbox", *arguments, "--url", url, "--schema", SCHEMA)
        assert done.returncode == 0, done.stderr
        return done.stdout

    assert json.loads(cli("outbox", "status", "--url", url, "--json").stdout)["dead"] == 0
    status = json.loads(run("status", "--json"))
    assert status["dead"] == 2
    assert "ship" in run("status")
    assert "no address" in run("trace")
    first, second = json.loads(run("list", "--json"))
    assert run("requeue", first["id"]) == "Requeued 1 dead row.\n"
    assert run("purge", second["id"]) == "Purged 1 dead row.\n"
    assert run("replay", "--since", "1h") == "Replayed 2 completed rows.\n"
    assert "no more events" in run("forget", status["handlers"][0]["id"])


def test_the_relay_uses_the_named_schema(url, routes, cli):
    with sync_engine(url).begin() as tx:
        EventBus.durable(url, schema=SCHEMA).publish_sync(item(1), tx=tx)
    options = "--url", url, "--schema", SCHEMA

    def is_relayed():
        return json.loads(cli("outbox", "status", *options, "--json").stdout)["unclaimed"] == 1

    command = [sys.executable, "-m", "tidegate", "relay", "--config", routes, *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as relay:
        try:
            wait_until(is_relayed, 60)
        finally:
            relay.terminate()


@pytest.mark.parametrize("command", ["outbox status", "relay", "dlq list"])
@pytest.mark.parametrize("options", [(), ("--schema", "misspelled")], ids=["none", "wrong"])
def test_missing_tables_may_be_in_another_schema(url, routes, command, options):
    arguments = [*command.split(), "--config", routes, "--url", url, *options]
    ended = subprocess.run(
        [sys.executable, "-m", "tidegate", *arguments],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
    )
    assert ended.returncode == 1
    assert ended.stderr.index("pass --schema NAME") < ended.stderr.index("tidegate db upgrade")


def test_sqlite_is_not_advised_to_name_a_schema(tmp_path, cli):
    url = f"sqlite:///{tmp_path}/shop.db"
    errors = cli("outbox", "status", "--url", url).stderr
    assert "tables are missing" in errors
    assert "--schema" not in errors
    assert "PostgreSQL only" in cli("outbox", "status", "--url", url, "--schema", "events").stderr


def test_another_scheme_for_postgresql_gets_the_same_advice(url, cli):
    other = url.replace("postgresql:", "timescale:")
    assert "pass --schema NAME" in cli("outbox", "status", "--url", other).stderr
