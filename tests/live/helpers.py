"""Reads outbox rows and streams."""

import json
from collections import Counter
from contextlib import contextmanager

import httpx
import pytest
import sqlalchemy as sa

from tidegate.capture.misses import read_metrics
from tidegate.events.outbox.database import bind_execute
from tidegate.events.outbox.log import IS_LOGGED, find_progress

on_sqlite = pytest.mark.parametrize("database_url", ["sqlite"], indirect=True)
on_postgres = pytest.mark.parametrize("database_url", ["postgresql"], indirect=True)
on_each_postgres = pytest.mark.parametrize(
    "database_url",
    ["postgresql", pytest.param("postgres18", marks=pytest.mark.backends)],
    indirect=True,
)


def sync_url(url):
    return _set_driver(url, postgresql="psycopg", mysql="pymysql", sqlite="pysqlite")


def async_url(url):
    return _set_driver(url, postgresql="asyncpg", mysql="asyncmy", sqlite="aiosqlite")


def _set_driver(url, **drivers):
    url = sa.make_url(url)
    backend = url.get_backend_name().replace("mariadb", "mysql")
    return url.set(drivername=f"{backend}+{drivers[backend]}")


def list_event_sources(engine):
    """Return where a writer may have put its events, as the ends of ``SELECT ... FROM``."""
    log = ["tidegate_outbox_history WHERE targets = ' live'"] if engine.name == "sqlite" else []
    return ["tidegate_outbox", *log]


def take_events(engine):
    """Remove the committed outbox rows, and return their channel, type and data."""
    rows = []
    with engine.begin() as connection:
        for source in list_event_sources(engine):
            query = f"SELECT channels, event_type, frame FROM {source} ORDER BY id"
            rows += connection.execute(sa.text(query))
            connection.execute(sa.text(f"DELETE FROM {source}"))
    return [(channel, kind, json.loads(bytes(frame)).get("data")) for channel, kind, frame in rows]


def count_waiting(engine):
    """Count the events that are not delivered yet, in the outbox and in SQLite's log."""
    with engine.connect() as connection:
        count = connection.scalar(sa.text("SELECT count(*) FROM tidegate_outbox"))
        if engine.name != "sqlite":
            return count
        execute = bind_execute(connection)
        read = find_progress(execute, engine.url.database).read
        unread = f"SELECT count(*) FROM tidegate_outbox_history WHERE id > ? AND {IS_LOGGED}"
        return count + execute(unread, [read])[0][0]


@contextmanager
def collect_misses():
    """Yield a set that afterwards has the table and cause of each miss that the block reported."""
    before, found = Counter(read_metrics()["capture_misses"]), set()
    yield found
    found.update(Counter(read_metrics()["capture_misses"]) - before)


def item(action, owner, number=1):
    return f"user:{owner}", f"item.{action}", {"id": number}


@contextmanager
def read_stream(url, **options):
    """Open a stream, and yield an iterator over the envelopes after `stream_open`."""
    with httpx.stream("GET", url, timeout=60, **options) as response:
        assert response.status_code == 200, response.read()
        frames = (
            json.loads(line[6:]) for line in response.iter_lines() if line.startswith("data: ")
        )
        assert next(frames)["type"] == "stream_open"
        yield frames


def next_event(frames):
    frame = next(frames)
    return frame.get("channel"), frame["type"], frame["data"]
