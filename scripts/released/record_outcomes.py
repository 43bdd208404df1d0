"""A pytest plugin that writes the ids of the passed and the failed tests to a JSON file.

It is copied into the release's tree, so it imports nothing from this repository.
"""

import json
from pathlib import Path

lazy import pytest


class Recorder:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._passed: set[str] = set()
        self._failed: set[str] = set()

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)  # the id of a file that cannot be imported

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)  # in its setup, its call or its teardown
        elif report.passed and report.when == "call":
            self._passed.add(report.nodeid)

    def pytest_sessionfinish(self) -> None:
        outcomes = {"passed": sorted(self._passed - self._failed), "failed": sorted(self._failed)}
        self._path.write_text(json.dumps(outcomes), "utf-8")


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--outcomes", type=Path, help="write the tests' outcomes to this JSON file")


def pytest_configure(config: pytest.Config) -> None:
    is_worker = hasattr(config, "workerinput")  # pytest-xdist's controller gets all their reports
    if not is_worker:
        config.pluginmanager.register(Recorder(config.getoption("--outcomes")))
