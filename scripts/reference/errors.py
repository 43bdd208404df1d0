"""The tables of exceptions and of HTTP errors.

The source names a status and a code wherever it refuses a request, so the HTTP errors are collected
from those calls. Many calls can share a code, so its meaning is kept once, in `error_codes.toml`.
"""

import ast
import itertools
import sys
import tomllib
from collections import defaultdict
from http import HTTPStatus
from pathlib import Path
lazy from collections.abc import Iterator

from scripts.reference.markdown import format_table, unwrap
from tidegate import errors
from tidegate.runs.claims import ALREADY_ANSWERED
from tidegate.stream.responses import _MESSAGES, _STATUS

SOURCE = Path(errors.__file__).parent
MEANINGS = Path(__file__).with_name("error_codes.toml")
# The routes answer these exceptions with 400 and the exception's first argument.
BAD_REQUESTS = {"BadInput", "InvalidEvent"}
# These parsers refuse a parameter with the code invalid_NAME. The value is the name's position.
PARAMETER_PARSERS = {"one_of": 1, "_number": 0}


def link_exception(name: str) -> str:
    return f"[`{name}`](../api/tidegate.errors.md#class-{name.lower()})"


def describe_exceptions() -> str:
    """Show the hierarchy. The meaning of each exception stays in the API reference."""
    exceptions = [value for name, value in vars(errors).items() if name in errors.__all__]
    rows = []
    for base in exceptions:
        names = [child.__name__ for child in exceptions if base in child.__bases__]
        if names:
            rows.append((link_exception(base.__name__), ", ".join(map(link_exception, names))))
    return format_table(("Base class", "Subclasses"), rows)


def find_errors_in_call(call: ast.Call) -> Iterator[tuple[int, str]]:
    """Yield the status and code that a call spells out, as `deny(scope, 403, "revoked")` does."""
    function = ast.unparse(call.func)
    literals = [item.value if isinstance(item, ast.Constant) else None for item in call.args]
    for status, code in itertools.pairwise(literals):
        if isinstance(status, int) and 400 <= status <= 599 and isinstance(code, str):
            yield status, code
    if function in BAD_REQUESTS and isinstance(literals[0], str):
        yield 400, literals[0]
    if function in PARAMETER_PARSERS:
        name = literals[PARAMETER_PARSERS[function]]
        if isinstance(name, str):
            yield 400, f"invalid_{name}"


def find_http_errors() -> Iterator[tuple[int, str]]:
    """Yield each status and code with which the source can respond."""
    for path in SOURCE.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call):
                yield from find_errors_in_call(node)
    # The calls that send the remaining errors take their codes from variables.
    for code, status in _STATUS.items():
        yield status, code
    for status in _MESSAGES:
        yield status, HTTPStatus(status).name.lower()
    yield 409, ALREADY_ANSWERED


def describe_http_errors() -> str:
    statuses: defaultdict[str, set[int]] = defaultdict(set)
    for status, code in find_http_errors():
        statuses[code].add(status)
    meanings = tomllib.loads(MEANINGS.read_text("utf-8"))
    if unexplained := sorted(statuses.keys() - meanings.keys()):
        sys.exit(f"The source has new error codes. Explain {unexplained} in {MEANINGS}.")
    if unused := sorted(meanings.keys() - statuses.keys()):
        sys.exit(f"The source does not use the error codes {unused}. Remove them from {MEANINGS}.")
    rows = [
        (", ".join(map(str, sorted(statuses[code]))), f"`{code}`", unwrap(meanings[code]))
        for code in statuses
    ]
    return format_table(("Status", "Code", "Meaning"), sorted(rows))
