"""The simulation's rules allow what the guarantee allows, and nothing beside it."""

from dataclasses import replace

import pytest

from tests.removals.judge import (
    REPAIR_SECONDS,
    Allowance,
    Disclosure,
    Stage,
    Surface,
    find_allowance,
)
from tests.removals.report import FORBIDDEN, Report, judge_request, list_stages

PLAIN = [Surface.GATEWAY, Surface.ROUTE]
AFTER_ARRIVAL = [Stage.MIDDLEWARE, Stage.LOGIN, Stage.POSTPONED, Stage.SUBSCRIBING, Stage.JOINING]


def disclose(surface, stage, **facts):
    """Build an event that arrives 5 s after the mark. A pending response starts after 2 s."""
    response_at = -1 if stage is Stage.OPEN else 2
    usual = Disclosure(surface=surface, stage=stage, received_at=5, response_at=response_at)
    return replace(usual, **facts)


def judge(surface, stage, **facts):
    return find_allowance(disclose(surface, stage, **facts))


@pytest.mark.parametrize("surface", PLAIN)
@pytest.mark.parametrize("stage", [Stage.LOGIN, Stage.SUBSCRIBING, Stage.JOINING])
def test_plain_gateway_covers_nothing_before_the_response(surface, stage):
    assert judge(surface, stage) is Allowance.BEFORE_RESPONSE


@pytest.mark.parametrize("surface", PLAIN)
def test_plain_gateway_covers_a_postponed_subscribe_without_history(surface):
    assert judge(surface, Stage.POSTPONED, left_history_at=0) is None


@pytest.mark.parametrize("surface", PLAIN)
@pytest.mark.parametrize(
    "facts",
    [
        {},
        {"is_lost": True},
        {"left_history_at": 0, "notified_at": 6},
        {"left_history_at": 0, "follows_loss": True},
        {"is_lost": True, "left_history_at": 4},
    ],
)
def test_an_open_stream_is_covered_without_notification_or_history(surface, facts):
    assert judge(surface, Stage.OPEN, **facts) is None
    assert judge(Surface.LIVE, Stage.OPEN, **facts) is None


@pytest.mark.parametrize("stage", AFTER_ARRIVAL)
def test_live_covers_a_request_if_the_channel_keeps_any_event(stage):
    assert judge(Surface.LIVE, stage) is None
    assert judge(Surface.LIVE, stage, is_lost=True) is None
    assert judge(Surface.LIVE, stage, left_history_at=0.001) is None
    assert judge(Surface.LIVE, stage, left_history_at=0) is Allowance.NEVER_STORED


def test_live_does_not_cover_a_wrapper():
    assert judge(Surface.LIVE, Stage.WRAPPER) is Allowance.IN_WRAPPER


@pytest.mark.parametrize("surface", Surface)
@pytest.mark.parametrize(
    ("facts", "allowance"),
    [
        ({"notified_at": 6}, Allowance.OTHER_CHANNEL),
        ({"notified_at": 4}, None),
        ({"notified_at": None}, None),
        ({"is_lost": True}, Allowance.OTHER_CHANNEL),
        ({"is_lost": True, "received_at": REPAIR_SECONDS + 1}, None),
        ({"notified_at": 4, "follows_loss": True}, Allowance.OTHER_CHANNEL),
    ],
)
def test_only_another_channel_can_overtake_a_mark_on_its_way(surface, facts, allowance):
    assert judge(surface, Stage.OPEN, is_other_channel=True, **facts) is allowance
    assert judge(surface, Stage.OPEN, **facts) is None


def test_an_allowed_disclosure_does_not_excuse_another():
    early = disclose(Surface.LIVE, Stage.OPEN, is_other_channel=True, notified_at=6)
    late = replace(early, received_at=7)
    assert judge_request([]) == (None, None)
    assert judge_request([early]) == (Allowance.OTHER_CHANNEL, early)
    assert judge_request([early, late]) == (FORBIDDEN, late)
    assert judge_request([late, early]) == (FORBIDDEN, late)


def test_a_stage_without_removals_fails():
    report = Report()
    report.removals.update((Surface.LIVE, stage) for stage in list_stages(Surface.LIVE))
    report.require_every_stage([Surface.LIVE])
    assert report.failures == []

    del report.removals[Surface.LIVE, Stage.POSTPONED]
    report.require_every_stage([Surface.LIVE])
    assert report.failures == ["live: no removal at postponed; run more seeds"]
