"""Short runs of the end-to-end checker, and proof that it finds defects."""

import pytest

from tests.chaos.oracle import Violation
from tests.chaos.run import FULL_SIZE, LEGS, Round, plan_rounds, run_rounds

pytestmark = [pytest.mark.backends, pytest.mark.timeout(900)]

SHORT_RUNS = {
    "sentinel": [
        Round(["kill_relay", "drop_pubsub", "restart_database", "lose_response"]),
        Round(["old_primary_survives"]),
        Round(["fail_over"], quiet=True),
    ],
    "postgres": [
        Round(["long_transaction", "kill_relay", "kill_backends"]),
        Round(["promote_lagging_standby"], quiet=True),
    ],
    "sqlite": [
        Round(["restore_backup"], quiet=True),
        Round(["stop_relay", "fail_send", "lose_request"]),
    ],
    "sqlite-polls": [Round(["kill_relay", "kill_all"])],
    "sleep-postgres": [Round(["kill_backends", "kill_node"])],
}


@pytest.mark.parametrize("leg", SHORT_RUNS)
def test_committed_events_reach_clients_and_workers(leg, tmp_path):
    run_rounds(leg, SHORT_RUNS[leg], tmp_path)


@pytest.mark.long
@pytest.mark.parametrize("leg", [leg for leg in LEGS if leg not in FULL_SIZE])
def test_every_kind_of_fault(leg, tmp_path):
    """`make chaos` runs the other legs."""
    run_rounds(leg, plan_rounds(leg, 25, seed=0), tmp_path)


@pytest.mark.long
@pytest.mark.parametrize(
    ("without", "fault", "violation"),
    [
        ("repair", "restore_backup", "silent gap|resync instead of repair"),
        ("stream-repair", "restore_backup", "missed by a worker"),
        ("replay", "kill_node", "needless resync"),
        ("continuity-check", "drop_pubsub", "broken continuity"),
        ("retry-after-timeout", "lose_request", "silent gap"),
        ("channel-holds", "fail_send", "silent gap or disorder"),
        ("open-transaction-check", "long_transaction", "silent gap or disorder"),
    ],
)
def test_a_defect_is_found(without, fault, violation, tmp_path):
    with pytest.raises(Violation, match=violation):
        run_rounds("redis", [Round([fault])] * 50, tmp_path, without=without)


@pytest.mark.long
@pytest.mark.parametrize("leg", ["sleep-postgres", "sleep-sqlite"])
@pytest.mark.parametrize(
    ("without", "violation"), [("sleep", "awake while unused"), ("relay-wake", "silent gap")]
)
def test_a_defect_of_sleep_is_found(leg, without, violation, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.chaos.checker.STALL_SECONDS", 15)
    monkeypatch.setattr("tests.chaos.live_deployment.SLEEP_TIMEOUT", 15)
    with pytest.raises(Violation, match=violation):
        run_rounds(leg, [Round(["write_elsewhere"])], tmp_path, without=without)


@pytest.mark.long
@pytest.mark.parametrize(
    ("leg", "without", "violation"),
    [
        ("sqlite-streams", "reauthorization", "after a removal|outlasts a removal"),
        ("sqlite-streams", "login-check", "after a removal|outlasts a removal"),
        ("wsgi-push", "history-search", "after a removal|outlasts a removal"),
        ("sqlite-polls", "fresh-memberships", "old channel"),
    ],
)
def test_a_defect_of_removals_is_found(leg, without, violation, tmp_path, monkeypatch):
    monkeypatch.setattr("tests.chaos.checker.STALL_SECONDS", 15)
    with pytest.raises(Violation, match=violation):
        run_rounds(leg, [Round(["kill_all"])] * 50, tmp_path, without=without)
