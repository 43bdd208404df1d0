import logging

import pytest

from tidegate.server.logs import EvictionDigest


@pytest.fixture(autouse=True)
def _all(caplog):
    caplog.set_level(logging.DEBUG)


def test_digest_lists_new_evictions_by_frequency(caplog):
    streams, sessions = {"write_timeout": 1}, {}
    digest = EvictionDigest(lambda: streams, lambda: sessions)
    digest()
    streams |= {"write_timeout": 4, "queue_overflow": 10}
    sessions["queue_overflow"] = 30
    digest()
    assert caplog.messages == [
        "1 client was evicted in the last minute: write_timeout 1",
        "43 clients were evicted in the last minute: queue_overflow 40, write_timeout 3",
    ]
    assert caplog.records[1].evictions == {"queue_overflow": 40, "write_timeout": 3}


def test_no_evictions_log_nothing(caplog):
    evictions = {}
    digest = EvictionDigest(lambda: evictions)
    digest()
    evictions["write_timeout"] = 1
    digest()
    digest()
    assert len(caplog.messages) == 1
