"""The lists of slow and quick tests, the shards, and the rules of the matrix."""

import argparse
import re
import subprocess
import sys

import pytest

from tests.support import matrix, tiers


def test_listed_paths_exist():
    entries = tiers.SLOW | tiers.QUICK | tiers.LINUX | matrix.RULES.keys()
    paths = {entry.split("::")[0] for entry in entries}
    assert {path for path in paths if not (tiers.TESTS / path).exists()} == set()


def test_quick_tests_exist(pytestconfig):
    assert pytestconfig.stash[tiers.STALE] == set(), (
        "update QUICK or LINUX in tests/support/tiers.py, or RULES in matrix.py"
    )


def test_quick_entries_are_exceptions_to_slow():
    assert {entry for entry in tiers.QUICK if not tiers.SLOW & tiers.expand(entry)} == set()


def collect(*arguments):
    command = [sys.executable, "-m", "pytest", "--collect-only", "-q", *arguments]
    output = subprocess.check_output(command, cwd=tiers.TESTS.parent, text=True, timeout=100)
    return [line for line in output.splitlines() if "::" in line]


@pytest.mark.slow
def test_the_shards_collect_each_test_once():
    first = collect("tests/channel", "--shard=1/2")
    second = collect("tests/channel", "--shard=2/2")
    assert first
    assert second
    assert sorted(first + second) == sorted(collect("tests/channel"))


def test_the_workflow_runs_every_shard():
    workflow = (tiers.TESTS.parent / ".github/workflows/test.yml").read_text("utf-8")
    shards = re.search(r"shard: \[(.*)\]", workflow)[1].split(", ")
    assert shards == [f"{number}/{len(shards)}" for number in range(1, len(shards) + 1)]


@pytest.mark.parametrize("text", ["0/5", "6/5", "1/0", "2", "", "a/b"])
def test_an_invalid_shard_is_refused(text):
    with pytest.raises(argparse.ArgumentTypeError, match="1/5 to 5/5"):
        tiers.parse_shard(text)


class Case:
    """As much of a pytest item as the matrix's rules use."""

    def __init__(self, case_id, *markers):
        self.name = f"test_it[{case_id}]"
        self.markers = set(markers)

    def get_closest_marker(self, name):
        return name in self.markers

    def add_marker(self, name):
        self.markers.add(name)


@pytest.mark.parametrize(
    ("function", "sibling", "tier", "is_repeat"),
    [
        ("test_order", ("postgresql", "slow"), "backends", True),
        ("test_order", ("postgresql", "slow"), "quick", False),
        ("test_order", ("postgresql", "long"), "backends", False),
        ("test_order", ("postgres18", "backends"), "backends", False),
        ("test_a_login_is_kept", ("postgresql", "slow"), "backends", False),
        ("test_contract", ("postgresql", "slow"), "backends", False),
    ],
)
def test_the_matrix_takes_only_repeats(function, sibling, tier, is_repeat):
    name = f"test_new.py::{function}"
    case = Case("mariadb", tier)
    matrix.mark_repeats(name, tiers.expand(name), [Case(*sibling), case])
    assert ("matrix" in case.markers) == is_repeat
