"""Records the tables that queries read, during a refresh in debug mode or in `assert_watched`."""

from __future__ import annotations

import inspect
import logging
import re
import traceback
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


_NAME: Final = r"""(?:"[^"]+"|`[^`]+`|[\w$]+)"""
_NOT_CODE: Final = r"'[^']*'|--[^\n]*|/\*.*?\*/"
_WORD: Final = re.compile(rf"{_NOT_CODE}|({_NAME}(?:\.{_NAME})*|[(),;])", re.DOTALL)
_CTE: Final = re.compile(rf"({_NAME}) (?:\( [^()]* \) )?as (?:not )?(?:materialized )?\(")
_AFTER_FROM: Final = frozenset(
    {"where", "group", "having", "window", "order", "limit", "for", "returning", ";"}
)
_SYSTEM_TABLE: Final = re.compile(
    r"(?:\w+\.)?(?:pg_|sqlite_|pragma_|tidegate_)|(?:information|performance)_schema\."
    r"|(?:dual|alembic_version|django_migrations)$"
)

# These modules load a request's session, user, permissions or tenant, or use a cache table. So the
# table of users counts only if the application itself reads it.
_FRAMEWORK_MODULE: Final = re.compile(
    r"""(?x) django\.contrib\.auth(?:\.backends)?$ | django\.contrib\.sessions\.backends\.
    | django\.core\.cache\.backends\.db$ | django_tenants\.middleware\.
    | rest_framework\.authentication$ | flask_login\.login_manager$ | flask_session\."""
)

recorders: Final[dict[object, Recorder]] = {}
"""The active ones, under any key. While it is empty, no query is inspected."""


class Recorder:
    """Collects tables while it is in `recorders`.

    Args:
        applies: returns whether the calling thread's query counts.

    Attributes:
        tables: their names in lower case, by the `unwatched.Models` that may describe them.
        channels: those that the refreshed page follows, if they are known.
    """

    def __init__(self, applies: Callable[[], bool] = lambda: True) -> None:
        self.applies = applies
        self.tables: dict[Any, set[str]] = {}
        self.channels: set[str] = set()


def record_query(sql: str, find_models: Callable[[], object]) -> None:
    """Pass the tables that one of the application's statements reads to the active recorders."""
    active = [recorder for recorder in list(recorders.values()) if recorder.applies()]
    if active and (tables := find_read_tables(sql)) and not _is_from_framework():
        try:
            models = find_models()
        except Exception:  # the query must run
            logging.getLogger("tidegate.live").exception("Could not find the models of %s.", tables)
            return
        for recorder in active:
            recorder.tables.setdefault(models, set()).update(tables)


def find_read_tables(sql: str) -> set[str]:
    """Return the application's tables in a query, in lower case and without their schemas."""
    words = [word for word in _WORD.findall(sql.lower()) if word]
    if not words or words[0] not in ("select", "with", "("):
        return set()
    ctes = set(map(_unquote, _CTE.findall(" ".join(words))))
    names = set(map(_unquote, _list_sources(words))) - ctes
    return {strip_schema(name) for name in names if not _SYSTEM_TABLE.match(name)}


def strip_schema(table: str) -> str:
    """Return a table's name as `find_read_tables` does."""
    return _unquote(table).rpartition(".")[2].lower()


class _Place(Enum):
    """Where a word is within its parentheses."""

    ELSEWHERE = auto()  # FROM starts no clause here, as in EXTRACT(year FROM day)
    SELECT_LIST = auto()
    BEFORE_TABLE = auto()
    AFTER_TABLE = auto()


def _list_sources(words: list[str]) -> Iterator[str]:
    """Yield the names in all ``FROM`` clauses, except those of functions."""
    place = _Place.ELSEWHERE
    outer = []  # for each open parenthesis, the place after its end
    for before, word, after in zip(["", *words], words, [*words[1:], ""], strict=False):
        # IS DISTINCT FROM starts no clause.
        starts_from = place is _Place.SELECT_LIST and word == "from" and before != "distinct"
        if word == "(" and place is _Place.BEFORE_TABLE:  # a subquery or a nested join
            outer.append(_Place.AFTER_TABLE)
        elif word == "(":
            outer.append(place)
            place = _Place.ELSEWHERE
        elif word == ")" and outer:
            place = outer.pop()
        elif word == "select":
            place = _Place.SELECT_LIST
        elif word in ("with", "values") or (place is _Place.AFTER_TABLE and word in _AFTER_FROM):
            if after != "ordinality":  # WITH ORDINALITY does not end the clause
                place = _Place.ELSEWHERE
        elif starts_from or (place is _Place.AFTER_TABLE and word in ("join", ",")):
            place = _Place.BEFORE_TABLE
        elif place is _Place.BEFORE_TABLE and word not in ("lateral", "only"):
            place = _Place.AFTER_TABLE
            if after != "(":  # otherwise it is a function
                yield word


def _unquote(name: str) -> str:
    return name.replace('"', "").replace("`", "")


def _is_from_framework() -> bool:
    frames = traceback.walk_stack(inspect.currentframe())
    return any(_FRAMEWORK_MODULE.match(str(frame.f_globals.get("__name__"))) for frame, _ in frames)
