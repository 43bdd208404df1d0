"""The lists of slow and quick tests."""

from tests.support import tiers


def test_listed_paths_exist():
    paths = {entry.split("::")[0] for entry in tiers.SLOW | tiers.QUICK | tiers.LINUX}
    assert {path for path in paths if not (tiers.TESTS / path).exists()} == set()


def test_quick_tests_exist(pytestconfig):
    assert pytestconfig.stash[tiers.STALE] == set(), (
        "update QUICK or LINUX in tests/support/tiers.py"
    )


def test_quick_entries_are_exceptions_to_slow():
    assert {entry for entry in tiers.QUICK if not tiers.SLOW & tiers.expand(entry)} == set()
