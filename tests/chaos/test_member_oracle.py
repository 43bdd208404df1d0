"""The end-to-end checker's rules about losing access, on histories of one member."""

import pytest

from tests.chaos.member_oracle import IN_POLL, OVERTAKING, MemberOracle
from tests.chaos.oracle import Violation

STEPS = {
    "request": [("start_request",)],
    "end": [("end_request",)],
    "leave": [("leave",)],
    "stream": [("check_open", ["team"], False)],
    "poll": [("check_open", ["team"], True)],
    "no-team": [("check_open", [], False)],
    "removing": [("start_change", None, True)],
    "commit": [("finish_change",)],
    "remove": [("start_change", None, True), ("finish_change",)],
    "remove-via-user": [("start_change", None, False), ("finish_change",)],
    "add": [("start_change", "team", False), ("finish_change",)],
    "held": [("note_held_login",)],
    "removal-event": [("note_removal_event", 1)],
    "earlier-message": [("check_message", "team", 0)],
    "later-message": [("check_message", "team", 1)],
}
"""The later message was committed after the first removal."""

SHUT_OUT = "end request no-team"


def play(history):
    oracle = MemberOracle(["team"])
    for step in history.split():
        for method, *arguments in STEPS[step]:
            getattr(oracle, method)(0, *arguments)
    return oracle


def judge(history):
    """Return the kind of the first violation."""
    try:
        oracle = play(history)
    except Violation as violation:
        return str(violation).partition(":")[0]
    return next(oracle.find_outstanding(), "ok").partition(":")[0]


@pytest.mark.parametrize(
    ("history", "verdict"),
    [
        (f"request stream remove earlier-message removal-event {SHUT_OUT}", "ok"),
        ("request stream remove", "stream outlasts a removal"),
        ("request stream remove-via-user", "stream outlasts a removal"),
        ("request remove stream", "stream outlasts a removal"),
        ("request stream remove later-message", "event after a removal"),
        ("request stream removing later-message", "event after a removal"),
        ("request remove stream later-message", "event after a removal"),
        ("request stream remove-via-user removal-event later-message", "event after a removal"),
        ("remove request stream", "old channel"),
        ("remove request poll", "old channel"),
        ("remove request no-team later-message", "old channel"),
        (f"request stream remove {SHUT_OUT} end request poll", "old channel"),
        (f"removing request commit poll {SHUT_OUT}", "ok"),
        ("request remove no-team", "ok"),
        ("request stream remove end request", "locked out"),
        ("request no-team", "locked out"),
        ("remove request no-team add", "locked out"),
        (f"remove request no-team add {SHUT_OUT}", "locked out"),
        ("remove request add stream", "ok"),
        ("remove add request stream removal-event later-message", "ok"),
    ],
)
def test_verdict(history, verdict):
    assert judge(history) == verdict


@pytest.mark.parametrize(
    ("history", "kind"),
    [
        ("request remove poll removal-event later-message", IN_POLL),
        ("request remove-via-user poll later-message", IN_POLL),
        ("request stream remove-via-user later-message", OVERTAKING),
    ],
)
def test_an_allowed_disclosure_is_counted(history, kind):
    oracle = play(f"{history} {SHUT_OUT}")
    assert +oracle.disclosures == {kind: 1}
    assert not list(oracle.find_outstanding())


@pytest.mark.parametrize(
    ("history", "situation"),
    [
        ("request stream remove end", "on an open stream"),
        ("request stream remove leave", "while offline"),
        ("request stream leave remove", "while offline"),
        ("request poll end remove", "while polling or reconnecting"),
        ("request remove held end", "during a login"),
    ],
)
def test_a_removal_is_counted_once_it_has_taken_effect(history, situation):
    with pytest.raises(Violation, match="no removal was checked"):
        play(history).check_coverage()
    oracle = play(f"{history} request no-team {SHUT_OUT}")
    oracle.check_coverage()
    assert oracle.removals == {situation: 1}


def test_the_first_membership_is_no_addition():
    assert play(f"request stream remove {SHUT_OUT} add end request stream").additions == 1
