"""Gap detection: each event must follow the previous one, or the client raises an error."""

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.client import StreamEvent
from tidegate.client.chain import Chains
from tidegate.errors import ChainBroken


def event(position, prev, channel="a", epoch="e1"):
    return StreamEvent(position, "c", epoch, "tick", channel=channel, prev=prev)


def control(kind, **data):
    return StreamEvent(None, "c", data.get("epoch"), kind, data, channel=data.get("channel"))


def opened(position="p0", channel="a", epoch="e1", linked=True, **more):
    start = {"epoch": epoch, "position": position, "recovered": False, "linked": linked}
    return control("stream_open", channels={channel: start, **more}, denied={})


def resync(channel="a", reason="ring_evicted", **place):
    return control("state_resync_required", channel=channel, reason=reason, **place)


@pytest.fixture
def chains():
    made = Chains()
    assert made.take(opened())
    return made


def test_consecutive_events_are_new(chains):
    assert chains.take(event("p1", "p0"))
    assert chains.take(event("p2", "p1"))
    assert chains.held("a") == "p2"


def test_gap_error_names_the_missing_range(chains):
    chains.take(event("p1", "p0"))
    late = event("p3", "p2")
    with pytest.raises(ChainBroken, match="events of channel 'a' are missing") as raised:
        chains.take(late)
    told = raised.value
    assert (told.channel, told.expected, told.got, told.event) == ("a", "p1", "p2", late)


def test_reconnect_at_another_position_is_a_gap(chains):
    chains.take(event("p1", "p0"))
    chains.take(opened("p7"))
    with pytest.raises(ChainBroken) as raised:
        chains.take(event("p8", "p7"))
    assert raised.value.expected == "p1"


def test_missing_first_events_of_a_new_epoch_are_a_gap(chains):
    with pytest.raises(ChainBroken) as raised:
        chains.take(event("q2", "q1", epoch="e2"))
    assert raised.value.expected == ""


def test_forget_resets_the_positions(chains):
    chains.take(event("p1", "p0"))
    chains.forget()
    assert chains.held("a") is None
    assert chains.take(event("p1", "p0"))
    chains.take(opened("p1"))
    assert chains.take(event("p2", "p1"))


@pytest.mark.parametrize("data", [None, 5, {}, {"channels": 5}, {"channels": {"a": 5}}])
def test_malformed_control_frame_is_ignored(chains, data):
    for kind in ("stream_open", "replay_complete", "x"):
        assert chains.take(StreamEvent(None, None, None, kind, data))
    with pytest.raises(ChainBroken):
        chains.take(event("p9", "p8"))


NEW, REPEAT, GAP = "new", "repeat", "gap"
AT_P8 = resync(epoch="e1", position="p8")
SCRIPTS = {
    "a gap is reported once": [(GAP, "p2", "p1"), opened("p5"), (NEW, "p6", "p5")],
    "a repeat": [(NEW, "p1", "p0"), (REPEAT, "p1", "p0"), (NEW, "p2", "p1")],
    "a reconnect": [(NEW, "p1", "p0"), opened("p1"), (NEW, "p2", "p1")],
    "a resync with a position": [AT_P8, (GAP, "pB", "pA"), AT_P8, (NEW, "p9", "p8")],
    "a resync without a position": [resync(), (NEW, "p9", "p8"), (GAP, "pB", "pA")],
    "a resync of all channels": [control("state_resync_required", reason="x"), (NEW, "p9", "p8")],
    "a resync of another channel": [resync("b"), (GAP, "p9", "p8")],
    "a replay budget": [resync(reason="replay_budget_exceeded"), (GAP, "p9", "p8")],
    "a snapshot": [
        control("channel_snapshot", channel="a", epoch="e1", position="p5", state=1),
        (NEW, "p6", "p5"),
    ],
    "a new epoch": [(NEW, "q1", "", "a", "e2"), (NEW, "q2", "q1", "a", "e2")],
    "a reconnect in a new epoch": [opened("q4", epoch="e2"), (NEW, "q5", "q4", "a", "e2")],
    "unlinked": [opened(linked=False), (NEW, "p5", "p4"), (REPEAT, "p5", "p4"), (NEW, "p9", "p8")],
    "two": [opened("r0", "b"), (NEW, "r1", "r0", "b"), (NEW, "p1", "p0"), (NEW, "r2", "r1", "b")],
    "an unannounced channel": [(NEW, "x5", "x4", "x"), (NEW, "x9", "x8", "x")],
}
"""A step is a control frame, or the expected outcome and the arguments of `event`."""


@pytest.mark.parametrize("steps", SCRIPTS.values(), ids=SCRIPTS)
def test_each_event_is_new_a_repeat_or_a_gap(chains, steps):
    for step in steps:
        if isinstance(step, StreamEvent):
            chains.take(step)
        elif step[0] == GAP:
            with pytest.raises(ChainBroken):
                chains.take(event(*step[1:]))
        else:
            assert chains.take(event(*step[1:])) is (step[0] == NEW)


def test_session_events_are_not_checked(chains):
    assert chains.take(StreamEvent(5, "e1-5", "e1", "tick"))
    assert chains.take(StreamEvent(9, "e1-9", "e1", "tick"))


@given(
    st.integers(1, 30).flatmap(
        lambda count: st.tuples(
            st.just(count),
            st.sets(st.integers(1, count)),
            st.lists(st.integers(0, count), max_size=5),
        )
    )
)
def test_exactly_the_lost_events_are_detected(drawn):
    """Some events are lost, each is sent twice, and connections break at random."""
    count, lost, breaks = drawn
    chains = Chains()
    chains.take(opened("0"))
    held, told, handed = 0, [], []
    for number in range(1, count + 1):
        if number in breaks:
            chains.take(opened(str(held)))
        if number in lost:
            continue
        try:
            assert chains.take(event(str(number), str(number - 1) if number > 1 else "0"))
        except ChainBroken as broken:
            told.append((int(broken.expected), int(broken.got)))
            chains.take(opened(str(number - 1)))  # the gap is accepted
            assert chains.take(event(str(number), str(number - 1)))
        assert not chains.take(event(str(number), str(number - 1)))
        handed.append(number)
        held = number
    came = [0, *(n for n in range(1, count + 1) if n not in lost)]
    assert told == [(a, b - 1) for a, b in pairwise(came) if b > a + 1]
    assert handed == came[1:]
