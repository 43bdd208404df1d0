"""Every write of Django's ORM publishes.

The tests are in extras/writes. Django's runner runs the selected ones in one process per database,
and each is reported here. A test with ``@tag`` runs only where one of its tags applies.
Tests are found in the source, so none may be inherited or generated.
"""

import ast
import json
from pathlib import Path

import pytest

from tests.capture.cases import TIERS, VENDORS

pytestmark = pytest.mark.timeout(600)

KNOWN_TAGS = set(VENDORS.values())


def applies(definition, database):
    calls = [
        decorator
        for decorator in definition.decorator_list
        if ast.unparse(decorator).startswith("tag(")
    ]
    tags = {argument.value for call in calls for argument in call.args}
    assert tags <= KNOWN_TAGS
    return not tags or VENDORS[database] in tags


def list_tests(pattern):
    """Return the parameters `database, name`. Importing the files would need Django's settings."""
    return [
        pytest.param(
            database,
            f"{path.stem}.{case.name}.{test.name}",
            marks=[getattr(pytest.mark, TIERS[database])] if database in TIERS else [],
        )
        for path in sorted(Path(__file__).with_name("extras").glob(f"writes/{pattern}"))
        for case in ast.walk(ast.parse(path.read_bytes()))
        if isinstance(case, ast.ClassDef)
        for test in ast.walk(case)
        if isinstance(test, ast.FunctionDef | ast.AsyncFunctionDef) and test.name.startswith("test")
        for database in VENDORS
        if applies(case, database) and applies(test, database)
    ]


@pytest.fixture(scope="module")
def reports():
    return {}


@pytest.fixture
def read_failures(request, create_project, reports, database, name):
    """Return this test's tracebacks. The first test of a batch runs all that are selected."""

    def identify_batch(item):
        return item.function, item.callspec.params["database"], item.callspec.params.get("seed")

    def read(**env):
        if (batch := identify_batch(request.node)) not in reports:
            reports[batch] = None
            labels = sorted(
                f"writes.{item.callspec.params['name']}"
                for item in request.session.items
                if item.path == request.path and identify_batch(item) == batch
            )
            project = create_project(database)
            project.env |= env
            project.run("manage.py", "test", "--settings=writes.settings", *labels)
            reports[batch] = json.loads(Path("report.json").read_text())
        report = reports[batch]
        assert report is not None, "Django's runner failed; see this batch's first test"
        assert f"writes.{name}" in report, report
        return "\n".join(report[f"writes.{name}"])

    return read


@pytest.mark.parametrize(("database", "name"), list_tests("test_*.py"))
def test_writes_publish(read_failures):
    assert not (failures := read_failures()), failures


@pytest.mark.long
@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.parametrize(("database", "name"), list_tests("test_random.py"))
def test_many_random_writes(read_failures, seed):
    assert not (failures := read_failures(SEED=str(seed), STEPS="1000")), failures
