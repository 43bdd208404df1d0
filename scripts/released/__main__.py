"""Run the last release's README, manual programs and examples on the working tree's product.

tests/released.toml names the release and its tests that run those programs. A program may fail
only because of an upgrade step in CHANGELOG.md. Further arguments go to pytest.
"""

import argparse
import re
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

import pytest

SETTINGS = Path("tests/released.toml")
CHANGELOG = Path("CHANGELOG.md")
# These come from the working tree. The tests, the manual and the examples come from the release.
LINKED = ("src", ".venv", ".tools", "js/node_modules")
COPIED = (
    # Node would resolve a link, and then find the working tree's files beside it.
    "js/*.js",
    "js/*.json",
    "js/src",
    # It locates Node.js, which the working tree has installed.
    "tests/integration/followers.py",
)
FINISHED = {pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED}


class Break(NamedTuple):
    """The tests that fail until their programs follow an upgrade step."""

    step: str  # a quotation from the step
    error: str  # a quotation from each test's report, so that another failure does not match
    tests: list[str]


class Release(NamedTuple):
    version: str
    commit: str
    programs: list[str]
    breaks: list[Break]


def read_release(settings: Path, changelog: Path) -> Release:
    """Read the settings, and exit unless each break quotes one upgrade step since the release."""
    document = tomllib.loads(settings.read_text("utf-8"))
    breaks = [Break(**entry) for entry in document.get("break", [])]
    release = Release(document["version"], document["commit"], document["programs"], breaks)
    newer, heading, _ = changelog.read_text("utf-8").partition(f"\n## {release.version} ")
    if not heading:
        sys.exit(f"{changelog} has no release {release.version}. Correct {settings}.")
    sections = re.findall(
        r"^### Upgrade steps$(.*?)(?=^#{1,3} |\Z)", newer, re.MULTILINE | re.DOTALL
    )
    steps = "".join(sections).split("\n- ")[1:]
    for entry in breaks:
        count = sum(entry.step in step for step in steps)
        if count != 1:
            sys.exit(f"{settings} quotes {entry.step!r}, which {count} upgrade steps contain.")
        if not entry.error or not entry.tests:
            sys.exit(f"The break {entry.step!r} in {settings} needs its `error` and its `tests`.")
        for test in entry.tests:
            if not any(is_part_of(test, program) for program in release.programs):
                sys.exit(f"{test} is in a break of {settings}, but in none of its `programs`.")
    return release


def export_release(commit: str, tree: Path) -> None:
    """Export the release, and replace its product with the working tree's."""
    archive = subprocess.run(["git", "archive", commit], stdout=subprocess.PIPE, check=False)
    if archive.returncode != 0:
        sys.exit(f"Git cannot export {commit}. In a shallow clone, run `git fetch --unshallow`.")
    unpack = ["tar", "-xf", "-", "--anchored", "--exclude=src", "--exclude=js/src"]
    subprocess.run(unpack, input=archive.stdout, cwd=tree, check=True)
    for path in map(Path, LINKED):
        if path.exists():
            (tree / path).symlink_to(path.absolute())
    for pattern in COPIED:
        for path in Path().glob(pattern):
            path.copy(tree / path)
    # The release's pages and tests name the versions of their JavaScript libraries.
    if (tree / "tests/interop").exists():
        install = ["npm", "ci", "--ignore-scripts", "--no-audit", "--no-fund", "--loglevel=error"]
        subprocess.run(install, cwd=tree / "tests/interop", check=True)


def run_tests(tree: Path, arguments: list[str]) -> dict[str, str | None]:
    """Return each test's id with the report of its failure, or with None if it passed."""
    command = [sys.executable, "-m", "pytest", "-m", "not matrix and not long"]
    command += ["--junitxml=report.xml", "-o", "junit_family=xunit1", "-o", "junit_logging=all"]
    status = subprocess.run([*command, *arguments], cwd=tree, check=False).returncode
    if status not in FINISHED:
        sys.exit(f"pytest did not finish (exit status {status}), so there is no verdict.")
    reports: dict[str, str | None] = {}
    for case in ET.parse(tree / "report.xml").iter("testcase"):
        test = f"{case.get('file')}::{case.get('name')}"
        if any(part.tag in ("failure", "error", "skipped") for part in case):
            reports[test] = (reports.get(test) or "") + "".join(case.itertext())
        else:
            reports.setdefault(test, None)
    return reports


def is_part_of(test: str, program: str) -> bool:
    return test == program or test.startswith((f"{program}::", f"{program}["))


def find_problems(
    reports: dict[str, str | None], breaks: list[Break], programs: list[str]
) -> list[str]:
    """Compare the reports of the programs' tests with the breaks."""
    problems = []
    expected = {test: entry for entry in breaks for test in entry.tests}
    for test, report in reports.items():
        entry = expected.get(test)
        if entry is None:
            if report is not None:
                problems.append(f"{test} does not pass, and matches no upgrade step.")
        elif report is None:
            problems.append(f"{test} passes. Remove it from its break in {SETTINGS}.")
        elif entry.error not in report:
            problems.append(f"{test} fails without {entry.error!r}, so it has another cause.")
    required = set(programs)
    for program in programs:
        required.update(test for test in expected if is_part_of(test, program))
    missing = [name for name in required if not any(is_part_of(test, name) for test in reports)]
    problems += [f"{name} did not run." for name in missing]
    return sorted(problems)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument(
        "--only", nargs="+", metavar="PREFIX", help="run a part, such as tests/browser"
    )
    options, pytest_arguments = parser.parse_known_args()
    release = read_release(SETTINGS, CHANGELOG)
    programs = release.programs
    if options.only:
        programs = [program for program in programs if program.startswith(tuple(options.only))]
    if not programs:
        sys.exit(f"No program in {SETTINGS} starts with {options.only}.")
    with tempfile.TemporaryDirectory() as folder:
        tree = Path(folder)
        export_release(release.commit, tree)
        reports = run_tests(tree, [*programs, *pytest_arguments])
    if problems := find_problems(reports, release.breaks, programs):
        sys.exit("\n".join(problems))
    failed = sum(report is not None for report in reports.values())
    print(f"Of {len(reports)} tests of {release.version}, {failed} need an upgrade step.")


if __name__ == "__main__":
    main()
