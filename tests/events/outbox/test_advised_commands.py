"""The commands in the outbox's messages run as printed, and contain no secret."""

import asyncio
import re
import shlex

import pytest
import sqlalchemy as sa
from typer.testing import CliRunner

from tests.events.outbox.durable import make_bus
from tests.support.servers import eventually
from tidegate.backends.sql.database import Database
from tidegate.cli.commands.outbox import outbox
from tidegate.errors import InvalidConfig
from tidegate.events.outbox.commands import format_command

pytestmark = pytest.mark.slow


async def old(data):
    pass


async def new(data):
    pass


def build_bus(url, handler, **options):
    bus = make_bus(url)
    bus.subscribe("item", handler, **options)
    return bus


async def run_advice(text):
    command = re.search("`tidegate outbox (forget .*?)`", text)[1]
    result = await asyncio.to_thread(CliRunner().invoke, outbox, shlex.split(command))
    assert result.exit_code == 0, result.output


async def test_the_command_of_a_refusal_runs_as_printed(url):
    async with build_bus(url, old):
        pass
    with pytest.raises(InvalidConfig) as raised:
        await build_bus(url, new).start()
    await run_advice(str(raised.value))
    async with build_bus(url, new):
        pass


async def test_the_command_of_a_warning_runs_as_printed(url, caplog):
    async with build_bus(url, old, name="old"):
        pass
    async with build_bus(url, new, name="new"):
        await eventually(lambda: "--successor" in caplog.text, 60)
        await run_advice(caplog.text)


@pytest.mark.parametrize(
    ("given", "shown", "omitted"),
    [
        ("postgresql://app@db:5433/shop", None, ""),
        ("postgresql://app:s3cret@db/shop", "postgresql://app@db/shop", "password"),
        ("mysql+pymysql://app:s3cret@db/shop", "mysql+pymysql://app@db/shop", "password"),
        ("postgresql:///shop?host=/run/pg&sslmode=require", None, ""),
        ("postgresql://db/shop?options=-csearch_path%3Dbus", None, ""),
        ("postgresql://db/shop?options=-capp.key%3Ds3cret", "postgresql://db/shop", "options"),
        (
            "postgresql://db/shop?password=s3cret&sslpassword=s3cret",
            "postgresql://db/shop",
            "password and sslpassword",
        ),
    ],
)
def test_a_command_has_no_secret(given, shown, omitted):
    text = format_command(Database(given), "status")
    _, command, note = text.split("`")
    assert sa.make_url(shlex.split(command)[-1]) == sa.make_url(shown or given)
    assert note == (omitted and f" (add your {omitted} to that URL)")
    assert "s3cret" not in text


def test_a_command_names_the_schema():
    text = format_command(Database("postgresql://db/shop", "my_bus"), "status")
    assert text.endswith(" --schema my_bus`")


def test_a_command_has_the_absolute_path_of_a_sqlite_file(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    text = format_command(Database("sqlite+aiosqlite:///my app.db"), "status")
    assert shlex.split(text.strip("`"))[-1] == f"sqlite:///{tmp_path.resolve()}/my app.db"
