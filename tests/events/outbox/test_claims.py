"""Which slots a worker keeps while it has no free call, or while its calls fail."""

import pytest

from tidegate.events.outbox.relay.claims import Claim, Holder

ALL = frozenset(range(64))
OWN = frozenset(range(32))
FREE_WORKER = Holder(ALL - OWN, "member", "")
BUSY_WORKER = Holder(ALL - OWN, "busy", "")
IN_FLIGHT = frozenset([5])


class Clock:
    now = 100.0


@pytest.fixture
def clock(monkeypatch):
    clock = Clock()
    monkeypatch.setattr("tidegate.events.outbox.relay.claims.monotonic", lambda: clock.now)
    return clock


@pytest.fixture
def claim(clock):
    """The claim of a worker whose last free call has just been taken."""
    claim = Claim("@handler")
    claim.assign(OWN)
    claim.busy = lambda: IN_FLIGHT
    claim.note_load(has_free_call=False)
    return claim


def test_a_worker_is_busy_after_one_second_and_yields_after_three(claim, clock):
    start = clock.now
    for seconds, slots, role in [
        (0, OWN, "member"),
        (0.9, OWN, "member"),
        (1, OWN, "busy"),
        (2.9, OWN, "busy"),
        (3, IN_FLIGHT, "busy"),
    ]:
        clock.now = start + seconds
        claim.note_load(has_free_call=False)
        assert claim.plan(OWN, [FREE_WORKER]) == Holder(slots, role, "")


def test_a_backlog_stays_if_the_other_worker_is_free_only_briefly(claim, clock):
    for other in [FREE_WORKER, FREE_WORKER, FREE_WORKER, BUSY_WORKER] * 3:
        assert claim.plan(OWN, [other]).slots == OWN
        clock.now += 1


def test_a_free_call_restarts_the_second_and_asks_for_a_plan_only_if_busy(claim, clock):
    claim.plan(OWN, [FREE_WORKER])
    clock.now += 5
    assert claim.note_load(has_free_call=True)
    claim.note_load(has_free_call=False)
    clock.now += 0.5
    assert claim.plan(IN_FLIGHT, [FREE_WORKER]) == Holder(OWN, "member", "")
    assert not claim.note_load(has_free_call=True)


def test_a_lone_worker_keeps_its_claim_unchanged(claim, clock):
    clock.now += 5
    assert claim.plan(ALL, []) == Holder(ALL, "member", "")


def test_a_new_worker_gets_an_equal_share_at_once(claim, clock):
    clock.now += 5
    assert claim.plan(ALL, [Holder(frozenset(), "member", "")]).slots == OWN


@pytest.mark.parametrize(("role", "slots"), [("busy", OWN), ("recovering", OWN), ("spare", ALL)])
def test_free_slots_get_an_owner_when_no_worker_has_a_free_call(claim, clock, role, slots):
    clock.now += 5
    assert claim.plan(IN_FLIGHT, [Holder(frozenset(), role, "")]).slots == slots


def test_busy_workers_exchange_no_slots(claim, clock):
    clock.now += 5
    held = ALL - {63}
    assert claim.plan(held, [Holder(frozenset([63]), "busy", "")]).slots == held


def test_a_free_worker_takes_all_that_a_busy_one_has_released():
    plan = Claim("@handler").plan(ALL - OWN, [Holder(IN_FLIGHT, "busy", "")])
    assert plan == Holder(ALL - IN_FLIGHT, "member", "")


@pytest.fixture
def unproven(clock):
    claim = Claim("@handler")
    claim.is_proven = lambda: False
    return claim


@pytest.mark.parametrize("held", [frozenset(), OWN, ALL - {63}])
@pytest.mark.parametrize("has_free_call", [True, False])
def test_an_unproven_worker_holds_only_its_share(unproven, clock, held, has_free_call):
    unproven.note_load(has_free_call=has_free_call)
    clock.now += 5
    assert unproven.plan(held, [Holder(frozenset([63]), "busy", "")]) == Holder(OWN, "busy", "")


def test_an_unproven_worker_is_a_member_until_it_has_its_share(unproven):
    plan = unproven.plan(frozenset(), [Holder(ALL - IN_FLIGHT, "member", "")])
    assert plan == Holder(IN_FLIGHT, "member", "")


def test_an_unproven_worker_takes_all_slots_if_no_other_works(unproven):
    assert unproven.plan(OWN, []).slots == ALL
    assert unproven.plan(OWN, [Holder(frozenset(), "spare", "")]).slots == ALL


def test_a_restarted_worker_gets_its_former_slots():
    claim = Claim("@handler")
    claim.assign(ALL - OWN)
    claim.assign(ALL)  # the other worker has stopped
    assert claim.plan(ALL, [Holder(frozenset(), "member", "")]).slots == ALL - OWN
