"""How a server on SQLite handles events that were committed before its start."""

import asyncio
import sqlite3
from contextlib import closing

import pytest
import sqlalchemy as sa
from freezegun import freeze_time

from tests.live.helpers import on_sqlite
from tidegate import Live
from tidegate.events.outbox.relay.log_reader import LogReader
from tidegate.live.service import LiveService

pytestmark = [on_sqlite, pytest.mark.slow]

AGE_ROWS = """UPDATE tidegate_outbox_history
SET created_at = datetime('now', '-2 hours'), completed_at = datetime('now', '-2 hours')"""


def execute(path, statement):
    with closing(sqlite3.connect(path, timeout=30)) as file, file:
        file.execute(statement)


async def list_history(service):
    async with service.gateway.subscribe("user:1", from_beginning=True) as events:
        await service.gateway.publish("user:1", "said", "end")
        texts = []
        async with asyncio.timeout(60):
            async for event in events:
                if event.data == "end":
                    return texts
                if event.id:
                    texts.append(event.data)
    raise AssertionError("the subscription ended")


async def test_a_new_history_skips_old_rows(start, say, database):
    say(*["old"] * 600)
    execute(database, AGE_ROWS)
    say("recent")
    services = await asyncio.gather(start(), start())
    assert await list_history(services[0]) == ["recent"]


async def test_a_history_keeps_old_rows_that_came_after_its_creation(start, say, database):
    await (await start()).stop()
    execute(f"{database}-tidegate-history", "UPDATE birth_v1 SET time = time - 3 * 3600")
    say("old")
    execute(database, AGE_ROWS)
    assert await list_history(await start()) == ["old"]


async def test_a_shifted_test_clock_does_not_age_rows(start, say):
    say("recent")
    with freeze_time("2100-01-01", tick=True, real_asyncio=True):
        assert await list_history(await start()) == ["recent"]


async def test_the_application_starts_during_a_catch_up(database, database_url, monkeypatch):
    has_caught_up = asyncio.Event()
    monkeypatch.setattr(LogReader, "catch_up", lambda _: has_caught_up.wait())
    service = LiveService(database_url)
    async with asyncio.timeout(60), service.lifespan():
        admission = asyncio.create_task(service.start())  # as for each stream
        await service.gateway.history("user:1")
        assert not admission.done()
        has_caught_up.set()
        await admission


async def test_a_relative_path_follows_the_engine_after_chdir(database_url, tmp_path, monkeypatch):
    (tmp_path / "elsewhere").mkdir()
    monkeypatch.chdir(tmp_path)
    engine = sa.create_engine("sqlite:///relative.db", poolclass=sa.NullPool)
    monkeypatch.chdir("elsewhere")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    with engine.begin() as connection:
        live.publish(connection, "user:1", "said", "a")
    try:
        assert len((await live.gateway.history("user:1")).publications) == 1
    finally:
        await asyncio.to_thread(live.close)
    assert list((tmp_path / "elsewhere").iterdir()) == []
