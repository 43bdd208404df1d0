"""`make test-released`, on a small project whose release has tests of its own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
SETTINGS = """
[tool.pytest.ini_options]
pythonpath = ["src"]
markers = ["slow", "backends", "matrix", "long"]
addopts = "-p xdist -p randomly -p hypothesispytest"
"""
CONFTEST = """
def pytest_addoption(parser):
    parser.addoption("--ignore-slow-files", action="store_true")
"""
RELEASED_TESTS = """
import pytest
import shop

def test_price():
    assert shop.PRICE == 1

@pytest.mark.slow
def test_name():
    assert shop.__name__ == "shop"

@pytest.mark.backends
def test_stock():
    assert shop.STOCK == 1

@pytest.mark.matrix
def test_left_out():
    raise AssertionError
"""
PRICE = "tests/test_shop.py::test_price"
STOCK = "tests/test_shop.py::test_stock"


@pytest.fixture
def project(tmp_path):
    """A repository whose only commit is the release."""
    (tmp_path / "src").mkdir()
    (tmp_path / "tests").mkdir()
    (tmp_path / "pyproject.toml").write_text(SETTINGS)
    (tmp_path / "src/shop.py").write_text("PRICE = STOCK = 1")
    (tmp_path / "tests/conftest.py").write_text(CONFTEST)
    (tmp_path / "tests/test_shop.py").write_text(RELEASED_TESTS)
    git = ["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Release"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)
    # The working tree's tests must not count.
    (tmp_path / "tests/test_shop.py").write_text("def test_price(): pass")
    return tmp_path


def check(project, *arguments, source=None, listed=(), reason="corrected", release="HEAD"):
    if source:
        (project / "src/shop.py").write_text(source)
    lines = [f'release = "{release}"']
    if listed:
        lines += ["[[failure]]", f"tests = {list(listed)!r}", f'{reason} = "It was too cheap."']
    (project / "tests/released.toml").write_text("\n".join(lines))
    return subprocess.run(
        [sys.executable, "-m", "scripts.released", *arguments],
        cwd=project,
        env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )


def test_a_listed_failure_passes(project):
    result = check(project, source="PRICE = 2; STOCK = 1", listed=[PRICE])
    assert result.returncode == 0, result.stdout + result.stderr
    assert "2 passed, 1 failed as listed, and 0 regressed" in result.stdout


def test_an_unlisted_failure_is_a_regression(project):
    result = check(project, "-n0", source="PRICE = STOCK = 2", listed=[PRICE])
    assert result.returncode == 1
    assert f"does not list them:\n  {STOCK}\nOf" in result.stdout


def test_a_file_that_cannot_be_imported_is_a_regression(project):
    result = check(project, "-n0", source="raise ImportError")
    assert result.returncode == 1
    assert "does not list them:\n  tests/test_shop.py\nOf" in result.stdout


def test_an_entry_that_passes_or_does_not_exist_is_an_error(project):
    result = check(project, listed=[PRICE, "tests/test_shop.py::test_typo"])
    assert result.returncode == 1
    assert f"released.toml:\n  {PRICE}\n  tests/test_shop.py::test_typo\nOf" in result.stdout


def test_a_selection_checks_only_the_entries_that_it_runs(project):
    result = check(project, "-n0", "-k", "price", listed=[PRICE, STOCK])
    assert result.returncode == 1
    assert f"released.toml:\n  {PRICE}\nOf" in result.stdout


@pytest.mark.parametrize(
    ("arguments", "options", "message"),
    [
        ((), {"listed": [PRICE], "reason": "note"}, "Entry 1 of tests/released.toml is incomplete"),
        ((), {"release": "0123abcd"}, "Git cannot export 0123abcd"),
        (("--no-such-option",), {}, "pytest did not finish"),
        (("-n0", "-k", "nothing"), {}, "No test of HEAD ran"),
    ],
    ids=["no reason", "unknown commit", "usage error", "no test"],
)
def test_a_run_without_a_verdict_fails(project, arguments, options, message):
    result = check(project, *arguments, **options)
    assert result.returncode == 1
    assert message in result.stderr
