"""The end-to-end checker's rules, on histories of one client and the events a, b and c."""

import pytest

from tests.chaos.oracle import Loss, Oracle, Violation


def judge(frames, loss, *, channel="room", offline=(), stopped=(), handled="abc", rejected=""):
    """Return the first violation. In ``frames``, ``!`` rewinds the channel and ``_`` is a gap."""
    oracle = Oracle([[channel]], ["group"], ["direct"])
    oracle.start_round(loss, offline, stopped)
    for event_id in "abc":
        oracle.expect("room", event_id, rejected=event_id in rejected)
        oracle.expect("direct", event_id, "node")
    try:
        for event_id in handled:
            oracle.check_handled("group", event_id)
        for frame in frames:
            if reason := {"!": "history_rewound", "_": "event_lost"}.get(frame):
                oracle.check_resync(0, channel, reason, "epoch", "")
            else:
                oracle.check_event(0, channel, frame, "epoch", frame)
    except Violation as violation:
        return str(violation).partition(":")[0]
    return next(oracle.find_outstanding(final=False), "ok").partition(":")[0]


@pytest.mark.parametrize(
    ("frames", "loss", "options", "verdict"),
    [
        ("abc", Loss.NONE, {}, "ok"),
        ("ab!bc", Loss.TAIL, {}, "ok"),
        ("a!c", Loss.ANY, {}, "ok"),
        ("ab", Loss.ANY, {}, "silent gap"),
        ("ab!", Loss.TAIL, {}, "silent gap"),
        ("!ac", Loss.ANY, {}, "silent gap or disorder"),
        ("!cb", Loss.ANY, {}, "disorder"),
        ("abbc", Loss.TAIL, {}, "unannounced duplicate"),
        ("ab!bbc", Loss.TAIL, {}, "unannounced duplicate"),
        ("axbc", Loss.NONE, {}, "uncommitted event"),
        ("a!bc", Loss.NONE, {}, "needless resync"),
        ("!abc", Loss.TAIL, {"offline": [0]}, "needless resync"),
        ("a!abc", Loss.TAIL, {"offline": [0]}, "ok"),
        ("a!c", Loss.TAIL, {}, "resync instead of repair"),
        ("abc", Loss.ANY, {"handled": "ac"}, "missed by a worker"),
        ("ac", Loss.TAIL, {"channel": "direct"}, "silent gap"),
        ("ac!", Loss.TAIL, {"channel": "direct"}, "ok"),
        ("ac", Loss.TAIL, {"channel": "direct", "stopped": ["node"]}, "ok"),
        ("ab", Loss.NONE, {"channel": "direct", "stopped": ["node"]}, "silent gap"),
        ("a_c", Loss.NONE, {"rejected": "b"}, "ok"),
        ("a_c", Loss.NONE, {}, "needless resync"),
        ("ac", Loss.NONE, {"rejected": "b"}, "silent gap or disorder"),
        ("abc", Loss.NONE, {"rejected": "b"}, "rejected event"),
        ("_ac", Loss.NONE, {"rejected": "b"}, "needless resync"),
        ("a__c", Loss.NONE, {"rejected": "b"}, "needless resync"),
        ("_c", Loss.NONE, {"rejected": "a"}, "silent gap or disorder"),
        ("a_c!_c", Loss.TAIL, {"rejected": "b", "offline": [0]}, "ok"),
        ("a!c", Loss.TAIL, {"rejected": "b"}, "resync instead of repair"),
        ("a_c", Loss.NONE, {"rejected": "b", "handled": "ac"}, "missed by a worker"),
    ],
)
def test_verdict(frames, loss, options, verdict):
    assert judge(frames, loss, **options) == verdict


@pytest.mark.parametrize(
    ("counts", "settled"),
    [({"dead": 1}, True), ({}, False), ({"dead": 2}, False), ({"dead": 1, "failed": 1}, False)],
)
def test_only_rejected_events_stay_in_the_outbox(counts, settled):
    oracle = Oracle([], [], [])
    for channel in "one", "two":
        oracle.expect(channel, "a", rejected=True)
    assert any(oracle.find_unsettled_rows(counts)) != settled
