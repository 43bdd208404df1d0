"""Reads outbox rows and streams."""

import json
from collections import Counter
from contextlib import contextmanager

import httpx
import pytest
import sqlalchemy as sa

from tidegate.capture.misses import read_metrics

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


def take_events(engine):
    """Remove the committed outbox rows, and return their channel, type and data."""
    query = sa.text("SELECT channels, event_type, frame FROM tidegate_outbox ORDER BY id")
    with engine.begin() as connection:
        rows = connection.execute(query).all()
        connection.execute(sa.text("DELETE FROM tidegate_outbox"))
    return [(channel, kind, json.loads(bytes(frame)).get("data")) for channel, kind, frame in rows]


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
        frames = (json.loads(one[6:]) for one in response.iter_lines() if one.startswith("data: "))
        assert next(frames)["type"] == "stream_open"
        yield frames


def next_event(frames):
    frame = next(frames)
    return frame.get("channel"), frame["type"], frame["data"]
