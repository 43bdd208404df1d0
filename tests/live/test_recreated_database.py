"""An application's tests may delete and create its SQLite file while the relay runs."""

import asyncio
import shutil
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.live.helpers import on_sqlite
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
                assert await anext(one.data async for one in events if one.type == "said") == text
            if text == "old":
                await asyncio.sleep(0.5)
                engine.dispose()
                empty.replace(database)
        await asyncio.to_thread(database.unlink)
        await asyncio.sleep(0.5)
    assert database not in list(database.parent.iterdir())
