import logging

import pytest

from tidegate.sessions import Sessions
from tidegate.sessions.registry import SessionCounts


def slow(sessions, name):
    """Make a session's subscriber lag until it is warned and evicted."""
    session = sessions.create(name)
    subscription = session.channel.subscribe()
    for _ in range(5):
        session.publish("m")
    return session, subscription


async def test_counts_survive_ended_sessions():
    async with Sessions(max_queued=4) as sessions:
        _, first = slow(sessions, "a")
        _, second = slow(sessions, "b")
        expected = {
            "streams": 0,
            "publications": 10,
            "deliveries": 0,
            "slow_warnings": 2,
            "evictions": {("queue_overflow",): 2},
        }
        assert sessions.readings() == expected
        sessions.delete("a")
        # The session's end is an event of it.
        assert sessions.readings() == expected | {"publications": 11}
        assert sessions.evictions() == {"queue_overflow": 2}
        first.abort()
        second.abort()
    assert sessions.readings()["publications"] == 12


@pytest.mark.parametrize(
    ("kind", "level"),
    [
        ("slow_client_warning", logging.DEBUG),
        ("client_evicted", logging.DEBUG),
        ("event_unserializable", logging.WARNING),
        ("threadsafe_dropped", logging.WARNING),
    ],
)
def test_client_faults_log_at_debug_level(kind, level, caplog):
    caplog.set_level(logging.DEBUG, "tidegate.sessions")
    SessionCounts().report(None, "a", kind, {"reason": "r"})
    assert [(record.levelno, record.getMessage()) for record in caplog.records] == [
        (level, f"session a: {kind} {{'reason': 'r'}}")
    ]
