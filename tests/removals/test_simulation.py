"""Tidegate passes the simulation of removals, and each planted defect fails it.

Each test runs the command in its own process, so that simulated times stay out of Tidegate's
module-level state in this process.
"""

import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.slow


def simulate(arguments):
    command = [sys.executable, "-m", "tests.removals", *arguments.split()]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "seeds",
    [
        pytest.param(24, marks=pytest.mark.timeout(600)),
        pytest.param(1000, marks=[pytest.mark.long, pytest.mark.timeout(3600)]),
    ],
)
def test_removed_members_get_only_what_the_guarantee_allows(seeds):
    result = simulate(f"--seeds {seeds}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert result.stdout.endswith("\n0 failures\n")


@pytest.mark.parametrize(
    ("defect", "seeds", "failures"),
    [
        ("history_search", "20", ["live: disclosure at login", "live: disclosure at subscribing"]),
        ("live_mark", "0 2", ["gateway: disclosure at open", "live: disclosure at open"]),
        ("replay_check", "15 25", ["gateway: disclosure at postponed", "route: disclosure at"]),
        ("early_arrival", "5 20", ["live: disclosure at middleware"]),
        ("end_at_gap", "38 68", ["live: disclosure at open"]),
        ("admission", "5", ["live: clients do not get in", "reconnects in a loop"]),
    ],
)
def test_a_planted_defect_is_caught(defect, seeds, failures):
    result = simulate(f"--without {defect} --seed {seeds}")
    assert result.returncode == 1
    for failure in failures:
        assert failure in result.stdout, result.stdout + result.stderr


def test_a_plain_gateway_does_not_skip_a_mark_as_it_repairs_an_earlier_loss():
    result = simulate("--seed 853")
    assert result.returncode == 0, result.stdout + result.stderr
    result = simulate("--without end_at_gap --seed 853")
    assert "disclosure at open" in result.stdout


def test_a_mark_that_leaves_the_history_while_a_stream_joins():
    result = simulate("--seed 167 224 599")
    assert result.returncode == 0, result.stdout + result.stderr


def test_a_run_without_removals_fails():
    result = simulate("--seeds 0")
    assert result.returncode == 1
    assert "live: no removal at open" in result.stdout
