"""Run the last release's own tests against the working tree's product.

tests/released.toml names that release, and lists the tests that may fail. The exit status is 1 if
another test fails, or if a listed test does not. Further arguments go to pytest.
"""

import argparse
import json
import shutil
import subprocess
import sys
import tomllib
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import pytest

LIST = Path("tests/released.toml")
TREE = Path("build/released")
# These come from the working tree. The tests, the manual and the examples come from the release.
LINKED = ("src", ".venv", ".tools", "js/node_modules", "tests/interop/node_modules")
# Node would resolve a link, and then find the working tree's tests beside it.
COPIED = ("pyproject.toml", "setup.py", "requirements/*", "js/*.js", "js/*.json", "js/src")
# An entry gives one of these as its reason.
REASONS = ("unnoticeable", "corrected")
FINISHED = {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED, pytest.ExitCode.NO_TESTS_COLLECTED}


class Tier(NamedTuple):
    markers: str
    workers: int
    options: tuple[str, ...] = ()


# Each runs in its own processes, as in the Makefile, because the release passed only that way.
TIERS = (
    Tier(
        "not slow and not backends and not matrix and not long",
        workers=4,
        options=("--ignore-slow-files",),
    ),
    Tier("slow and not backends and not matrix and not long", workers=4),
    Tier("backends and not matrix and not long", workers=2),  # a failover test needs a core
)


@dataclass
class Outcomes:
    passed: set[str] = field(default_factory=set)
    failed: set[str] = field(default_factory=set)


def read_list() -> tuple[str, set[str]]:
    """Return the release's commit, and the ids of the tests that may fail."""
    document = tomllib.loads(LIST.read_text("utf-8"))
    accepted: set[str] = set()
    for number, entry in enumerate(document.get("failure", []), 1):
        has_reason = any(entry.get(key, "").strip() for key in REASONS)
        if not has_reason or not entry.get("tests"):
            sys.exit(
                f"Entry {number} of {LIST} is incomplete. List its `tests`, and say why no program "
                "can notice the change (`unnoticeable`) or which result was wrong (`corrected`)."
            )
        accepted.update(entry["tests"])
    return document["release"], accepted


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


def build_tree(commit: str) -> None:
    """Export the release, and replace its product with the working tree's."""
    archive = subprocess.run(["git", "archive", commit], stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        sys.exit(f"Git cannot export {commit}. In a shallow clone, run `git fetch --unshallow`.")
    remove(TREE)
    TREE.mkdir(parents=True)
    subprocess.run(["tar", "-xf", "-"], input=archive.stdout, cwd=TREE, check=True)
    for path in map(Path, LINKED):
        remove(TREE / path)
        if path.exists():
            (TREE / path).symlink_to(path.absolute())
    for pattern in COPIED:
        for path in Path().glob(pattern):
            remove(TREE / path)
            if path.is_dir():
                shutil.copytree(path, TREE / path)
            else:
                shutil.copy(path, TREE / path)
    shutil.copy(Path(__file__).with_name("record_outcomes.py"), TREE)


def run_tiers(pytest_arguments: list[str]) -> Outcomes:
    outcomes = Outcomes()
    for number, tier in enumerate(TIERS):
        record = (TREE / f"outcomes-{number}.json").absolute()
        command = [sys.executable, "-m", "pytest", "-p", "record_outcomes", f"--outcomes={record}"]
        command += ["-n", str(tier.workers), "--dist", "loadfile", "--no-loadscope-reorder"]
        command += ["-m", tier.markers, *tier.options, "--continue-on-collection-errors"]
        command += pytest_arguments
        status = subprocess.run(command, cwd=TREE, check=False).returncode
        if status not in FINISHED:
            sys.exit(f"pytest did not finish (exit status {status}), so there is no verdict.")
        recorded = json.loads(record.read_text("utf-8"))
        outcomes.passed.update(recorded["passed"])
        outcomes.failed.update(recorded["failed"])
    return outcomes


def print_tests(heading: str, tests: set[str]) -> None:
    if tests:
        print(heading, *sorted(tests), sep="\n  ")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--seed", default="1", help="of the test order and the random inputs")
    options, selection = parser.parse_known_args()
    commit, accepted = read_list()
    build_tree(commit)
    seeds = [f"--randomly-seed={options.seed}", f"--hypothesis-seed={options.seed}"]
    outcomes = run_tiers(seeds + selection)
    if not outcomes.passed and not outcomes.failed:
        sys.exit(f"No test of {commit} ran.")

    regressions = outcomes.failed - accepted
    outdated = accepted - outcomes.failed
    if selection:
        outdated &= outcomes.passed  # the arguments may have left out the other entries
    print_tests(f"These tests fail, and {LIST} does not list them:", regressions)
    print_tests(f"These tests did not fail, so remove them from {LIST}:", outdated)
    print(
        f"Of the tests of {commit}, {len(outcomes.passed)} passed, "
        f"{len(outcomes.failed & accepted)} failed as listed, and {len(regressions)} regressed."
    )
    if regressions or outdated:
        sys.exit(1)


if __name__ == "__main__":
    main()
