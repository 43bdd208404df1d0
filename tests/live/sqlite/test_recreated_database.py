"""An application's tests may delete and create its SQLite file while the relay runs."""

import asyncio
import shutil
from contextlib import aclosing
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.live.helpers import on_sqlite
from tests.support.servers import wait_until
from tidegate.live.service import LiveService


@on_sqlite
@pytest.mark.slow
@pytest.mark.parametrize("broker", [None, "memory:"])
async def test_relay_leaves_the_new_journal_alone(live, engine, database_url, broker):
    database = Path(sa.make_url(database_url).database)
    with engine.connect() as connection:
        connection.exec_driver_sql("PRAGMA journal_mode = DELETE")
    shutil.copy(database, empty := database.with_name("empty"))
    service = LiveService(database_url, broker=broker)
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        for text in "old", "new":
            with engine.begin() as connection:
                live.publish(connection, "user:1", "said", text)
                await asyncio.sleep(0.5)  # the relay polls while the journal exists
            async with asyncio.timeout(60):
                assert (
                    await anext(event.data async for event in events if event.type == "said")
                    == text
                )
            if text == "old":
                await asyncio.sleep(0.5)
                engine.dispose()
                empty.replace(database)
        await asyncio.to_thread(database.unlink)
        await asyncio.sleep(0.5)
    assert database not in list(database.parent.iterdir())


SLOW_RELAY = """
CREATE TRIGGER slow AFTER DELETE ON tidegate_outbox BEGIN
    SELECT (WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 3e6) SELECT max(i) FROM n);
END
"""


@on_sqlite
@pytest.mark.slow
async def test_file_is_replaced_during_a_relay_transaction(live, engine, database_url, monkeypatch):
    monkeypatch.setattr("tidegate.live.sqlite._OLD_FILE_WAIT_SECONDS", 60)
    database = Path(sa.make_url(database_url).database)
    shutil.copy(database, empty := database.with_name("empty"))
    with engine.begin() as connection:
        connection.exec_driver_sql(SLOW_RELAY)
    service = LiveService(database_url, broker="memory:")  # whose relay writes
    async with service.lifespan(), service.gateway.subscribe("user:1") as events:
        said = (event.data async for event in events if event.type == "said")
        with engine.begin() as connection:
            live.publish(connection, "user:1", "said", "old")
        await asyncio.to_thread(wait_until, Path(f"{database}-journal").exists)
        engine.dispose()
        empty.replace(database)
        with engine.begin() as connection:
            live.publish(connection, "user:1", "said", "new")
            await asyncio.sleep(2)  # the relay's commit would delete this transaction's journal
        async with asyncio.timeout(60), aclosing(said):
            while await anext(said) != "new":
                pass
    with engine.connect() as connection:
        assert connection.exec_driver_sql("PRAGMA integrity_check").scalar() == "ok"
