"""The end-to-end checker's rules, on histories of one client and the events a, b and c."""

import pytest

from tests.chaos.oracle import Loss, Oracle, Violation


def judge(frames, loss, *, channel="room", offline=(), stopped=(), handled="abc"):
    """Return the first violation. In ``frames``, ``!`` is a resync to the channel's start."""
    oracle = Oracle([[channel]], ["group"], ["direct"])
    oracle.start_round(loss, offline, stopped)
    for event_id in "abc":
        oracle.expect("room", event_id)
        oracle.expect("direct", event_id, "node")
    try:
        for event_id in handled:
            oracle.check_handled("group", event_id)
        for frame in frames:
            if frame == "!":
                oracle.check_resync(0, channel, "history_rewound", "epoch", "")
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
    ],
)
def test_verdict(frames, loss, options, verdict):
    assert judge(frames, loss, **options) == verdict
