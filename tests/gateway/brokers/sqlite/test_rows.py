import contextlib

import pytest

from tests.gateway.brokers.model import request
from tidegate.gateway.brokers.base import Head
from tidegate.gateway.brokers.sqlite.rows import (
    TOUCH_SECONDS,
    read_heads,
    read_page,
    read_snapshot,
)
from tidegate.gateway.brokers.sqlite.schema import create_file, open_writer
from tidegate.gateway.brokers.sqlite.store import SqliteStore


@pytest.fixture
def connection(tmp_path):
    path = tmp_path / "history.db"
    create_file(path)
    with contextlib.closing(open_writer(path, "normal")) as made:
        yield made


@pytest.fixture
def publish(connection):
    store = SqliteStore(connection)

    def call(count=1, now=1000.0, **options):
        store.begin()
        results = [store.append(request(**options), now)[0] for _ in range(count)]
        store.flush()
        store.commit()
        return results

    return call


def page(connection, now=1000.0, after=None, limit=100, newest_first=False):
    return read_page(connection, "a", now, after=after, limit=limit, newest_first=newest_first)


def test_unknown_channel_reads_return_none(connection):
    assert page(connection) is None
    assert read_heads(connection, ["a"], 0.0) is None
    assert read_snapshot(connection, "a") is None


def test_expired_events_are_hidden_before_deletion(connection, publish):
    (result,) = publish(ttl=10.0)
    assert len(page(connection, 1009.0)[0].publications) == 1
    gone, used = page(connection, 1010.0)
    assert (gone.publications, gone.complete, used) == ([], True, 1000.0)
    assert gone.head == Head(result.epoch, result.position)
    assert connection.execute("SELECT count(*) FROM events").fetchone() == (1,)


def test_read_heads_returns_none_when_touch_due(connection, publish):
    (result,) = publish()
    expected = {"a": Head(result.epoch, result.position)}
    assert read_heads(connection, ["a"], 1000.0 + TOUCH_SECONDS) == expected
    assert read_heads(connection, ["a"], 1001.0 + TOUCH_SECONDS) is None
    assert read_heads(connection, ["a", "b"], 1000.0) is None
    assert read_heads(connection, [], 1000.0) == {}
