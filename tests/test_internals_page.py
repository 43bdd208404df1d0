"""_internal/private_names.md names each private attribute of another library that we use."""

import ast
import re

from tests.support.manual import ROOT

PRIVATE_NAME = re.compile(r"_[A-Za-z]\w*")
REFLECTION = ("getattr", "hasattr", "setattr", "attrgetter")
NAMED_TUPLE_METHODS = {"_asdict", "_make", "_replace"}


def assigns_own_attribute(node):
    is_assigned = isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    return is_assigned and getattr(node.value, "id", "") in ("self", "cls")


def list_defined(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif assigns_own_attribute(node):
            yield node.attr


def list_used(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield node.attr
        elif isinstance(node, ast.Call) and getattr(node.func, "id", "") in REFLECTION:
            for argument in node.args[:2]:
                if isinstance(argument, ast.Constant) and isinstance(argument.value, str):
                    yield argument.value


def test_the_page_lists_each_private_attribute():
    """It misses a name that one of our own classes also has, and a private key in a dict."""
    source = ROOT / "src/tidegate"
    trees = {path: ast.parse(path.read_text("utf-8")) for path in source.rglob("*.py")}
    known = set(NAMED_TUPLE_METHODS)
    known.update(re.findall(r"\w+", (source / "_internal/private_names.md").read_text("utf-8")))
    for tree in trees.values():
        known.update(list_defined(tree))
    unlisted = set()
    for path, tree in trees.items():
        for name in list_used(tree):
            if PRIVATE_NAME.fullmatch(name) and name not in known and "tidegate" not in name:
                unlisted.add(f"{path.relative_to(source)}: {name}")
    assert not unlisted, f"Add these to the page: {sorted(unlisted)}"
