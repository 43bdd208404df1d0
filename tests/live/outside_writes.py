"""Writes from outside the process, and reads what arrives."""

import asyncio
import sys

import sqlalchemy as sa

from tests.support.postgres_servers import query

# What another process's write looks like to this one.
WRITER = """
import sys, sqlalchemy as sa
from tests.live.helpers import sync_url
from tidegate import Live
engine = sa.create_engine(sync_url(sys.argv[1]))
with engine.begin() as connection:
    Live(engine).publish(connection, "user:1", "said", sys.argv[2])
"""


async def write_elsewhere(url, text):
    writer = await asyncio.create_subprocess_exec(sys.executable, "-c", WRITER, url, text)
    assert await writer.wait() == 0


def write_by_sql(url, text):
    query(url, f"SELECT tidegate_publish('user:1', 'said', to_json('{text}'::text))")


def count_rows(engine, table):
    with engine.connect() as connection:
        return connection.scalar(sa.text(f"SELECT count(*) FROM tidegate_{table}"))


async def read(service, cursor, count):
    """Return the data of the next events, and the cursor after them. A resync fails the test."""
    found = []
    async with asyncio.timeout(60), service.gateway.subscribe("user:1", cursor=cursor) as events:
        async for event in events:
            assert event.type != "state_resync_required"
            found += [event.data] if event.id else []
            if len(found) == count:
                return found, event.cursor
    raise AssertionError("the subscription ended")
