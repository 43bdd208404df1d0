"""`make test-released` accepts only the failures that an upgrade step explains."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from scripts.released.__main__ import CHANGELOG, SETTINGS, Break, find_problems, read_release

ROOT = Path(__file__).parents[1]
CHANGES = """
## Unreleased

### Upgrade steps

- Pay the new price.
- Count the new stock.

### Changed

- The shop is faster.

## 1.0 (2027-01-01)

### Upgrade steps

- Open an account.
"""
RELEASED_TESTS = """
import pytest
import shop

def test_price():
    assert shop.PRICE == 1

def test_name():
    assert shop.__name__ == "shop"

def test_stock():
    pytest.skip("The stock is not installed.")

def test_unit():
    raise AssertionError
"""
PRICE = "tests/test_shop.py::test_price"
NAME = "tests/test_shop.py::test_name"
STOCK = "tests/test_shop.py::test_stock"


def write_settings(project, *, version="1.0", step="new price", error="2 == 1", test=PRICE):
    (project / "tests").mkdir(exist_ok=True)
    (project / CHANGELOG).write_text(CHANGES)
    (project / SETTINGS).write_text(
        f"""
        version = {version!r}
        commit = "HEAD"
        programs = {[PRICE, NAME, STOCK]!r}

        [[break]]
        step = {step!r}
        error = {error!r}
        tests = [{test!r}]
        """
    )


def test_each_break_of_this_repository_quotes_an_upgrade_step():
    read_release(ROOT / SETTINGS, ROOT / CHANGELOG)


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"step": "The shop is faster."}, "which 0 upgrade steps contain"),
        ({"step": "Open an account."}, "which 0 upgrade steps contain"),
        ({"step": "the new"}, "which 2 upgrade steps contain"),
        ({"error": ""}, "needs its `error`"),
        ({"test": f"{PRICE}_list"}, "in none of its `programs`"),
        ({"version": "0.9"}, "has no release 0.9"),
    ],
    ids=["no step", "released step", "ambiguous", "no error", "unknown test", "unknown release"],
)
def test_a_break_must_quote_one_new_upgrade_step(tmp_path, settings, message):
    write_settings(tmp_path, **settings)
    with pytest.raises(SystemExit, match=message):
        read_release(tmp_path / SETTINGS, tmp_path / CHANGELOG)


@pytest.mark.parametrize(
    ("reports", "message"),
    [
        ({PRICE: "too cheap", NAME: "too cheap"}, f"{NAME} does not pass"),
        ({PRICE: None}, f"{PRICE} passes"),
        ({PRICE: "ImportError"}, f"{PRICE} fails without 'too cheap'"),
        ({NAME: None}, f"{PRICE} did not run"),
    ],
    ids=["unlisted", "passes", "other cause", "unknown"],
)
def test_the_failures_must_equal_the_breaks(reports, message):
    breaks = [Break("new price", "too cheap", [PRICE])]
    (problem,) = find_problems(reports, breaks, programs=["tests/test_shop.py"])
    assert problem.startswith(message)


def test_a_partial_run_may_leave_out_a_break():
    breaks = [Break("new price", "too cheap", [PRICE])]
    assert find_problems({NAME: None}, breaks, programs=[NAME]) == []


def test_every_program_must_run():
    assert find_problems({f"{NAME}[a]": None}, [], [NAME, STOCK]) == [f"{STOCK} did not run."]


@pytest.mark.slow
def test_the_released_programs_run_on_the_working_tree(tmp_path):
    write_settings(tmp_path)
    (tmp_path / "pytest.ini").write_text("[pytest]\npythonpath = src")
    (tmp_path / "src").mkdir()
    (tmp_path / "src/shop.py").write_text("PRICE = 1")
    (tmp_path / "tests/test_shop.py").write_text(RELEASED_TESTS)
    git = ["git", "-c", "user.name=test", "-c", "user.email=", "-c", "commit.gpgsign=false"]
    for arguments in (["init"], ["add", "."], ["commit", "-m", "Release"]):
        subprocess.run([*git, *arguments], cwd=tmp_path, check=True, capture_output=True)
    (tmp_path / "src/shop.py").write_text("PRICE = 2")
    (tmp_path / "tests/test_shop.py").unlink()

    def run(*arguments):
        return subprocess.run(
            [sys.executable, "-m", "scripts.released", *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
            capture_output=True,
            text=True,
            check=False,
        )

    whole = run()
    assert whole.returncode == 1
    assert whole.stderr == f"{STOCK} does not pass, and matches no upgrade step.\n"
    part = run("--only", PRICE, NAME)
    assert part.returncode == 0, part.stderr
    assert part.stdout.endswith("Of 2 tests of 1.0, 1 need an upgrade step.\n")
    assert "pytest did not finish" in run("--no-such-option").stderr
