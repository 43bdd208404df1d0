"""Tests share helpers through plain modules, and never import each other."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent

# A pattern also finds the imports of programs that are written as strings.
IMPORT = re.compile(
    r"^ *(?:from [\w.]+ import (?:\([^)]*\)|[^#\n]+)|import [^#\n]+)",
    re.MULTILINE,
)


def find_test_imports(source):
    return [statement for statement in IMPORT.findall(source) if re.search(r"\btest_", statement)]


@pytest.mark.parametrize(
    ("source", "is_found"),
    [
        ("from tests.live.test_routes import serve", True),
        ("from tests.live import (\n    helpers,\n    test_routes,\n)", True),
        ("    import tests.test_readme as readme", True),
        ("from tests.live.routes import serve  # as in test_routes.py", False),
        ("import pytest_timeout\ndef test_timeout(): ...", False),
    ],
)
def test_find_test_imports(source, is_found):
    assert bool(find_test_imports(source)) is is_found


def test_no_file_imports_a_test_file():
    found = {}
    for path in TESTS.rglob("*.py"):
        statements = find_test_imports(path.read_text(encoding="utf-8"))
        if statements:
            found[str(path.relative_to(TESTS))] = statements
    assert found == {}, "move what these files share into a module whose name has no test_ prefix"
