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


def test_nothing_is_known_of_an_unknown_channel(connection):
    assert page(connection) is None
    assert read_heads(connection, ["a"], 0.0) is None
    assert read_snapshot(connection, "a") is None


def test_what_has_expired_is_not_read_before_it_is_deleted(connection, publish):
    (result,) = publish(ttl=10.0)
    assert len(page(connection, 1009.0)[0].publications) == 1
    gone, used = page(connection, 1010.0)
    assert (gone.publications, gone.complete, used) == ([], True, 1000.0)
    assert gone.head == Head(result.epoch, result.position)
    assert connection.execute("SELECT count(*) FROM events").fetchone() == (1,)


def test_heads_are_not_told_when_their_use_is_to_be_noted(connection, publish):
    (result,) = publish()
    expected = {"a": Head(result.epoch, result.position)}
    assert read_heads(connection, ["a"], 1000.0 + TOUCH_SECONDS) == expected
    assert read_heads(connection, ["a"], 1001.0 + TOUCH_SECONDS) is None
    assert read_heads(connection, ["a", "b"], 1000.0) is None
    assert read_heads(connection, [], 1000.0) == {}
