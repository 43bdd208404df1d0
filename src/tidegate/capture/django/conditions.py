"""Decides whether a Django condition may be evaluated twice, and which keys it names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.db.models import expressions, functions
from django.db.models.lookups import Lookup
from django.db.models.sql import datastructures, where
from django.db.models.sql.query import Query

from tidegate.capture.writes import PURE_FUNCTIONS

if TYPE_CHECKING:
    from collections.abc import Iterator


# Subclasses are not allowed, and RawSQL and extra() are absent on purpose.
_CLASSES: Final = frozenset(
    {
        *("Col", "ColPairs", "Ref", "Value", "Star", "CombinedExpression", "DurationExpression"),
        *("TemporalSubtraction", "ExpressionWrapper", "NegatedExpression", "ExpressionList"),
        *("Case", "When", "Subquery", "Exists", "OrderBy", "OrderByList", "Window"),
    }
)
_MODULES: Final = (
    *("django.db.models.lookups", "django.db.models.fields", "django.db.models.aggregates"),
    *(f"django.db.models.functions.{name}" for name in ("comparison", "datetime", "json")),
    *(f"django.db.models.functions.{name}" for name in ("math", "text", "window")),
    *(f"django.contrib.postgres.{name}" for name in ("fields", "lookups", "search")),
)
_TABLES: Final = (datastructures.BaseTable, datastructures.Join)


class Comparison(NamedTuple):
    """An ``exact`` or ``in`` lookup of columns with constants."""

    columns: list[str]
    alternatives: list[tuple[Any, ...]]  # each with a value for each column


def is_repeatable(node: Any) -> bool:
    """Return whether a condition consists only of constructs that have no side effect."""
    if isinstance(node, list | tuple):
        return all(map(is_repeatable, node))
    if isinstance(node, Query):
        return _is_plain_query(node) and is_repeatable(_list_query_parts(node))
    if type(node) is where.WhereNode:
        return is_repeatable(node.children)
    is_value = not (hasattr(node, "as_sql") or hasattr(node, "resolve_expression"))
    if is_value or type(node) is where.NothingNode:
        return True
    if not _is_allowed(node):
        return False
    is_lookup = isinstance(node, Lookup)
    return is_repeatable([node.lhs, node.rhs] if is_lookup else node.get_source_expressions())


def split_conjunction(node: Any) -> Iterator[Any]:
    """Yield the terms that ``AND`` joins."""
    is_and = isinstance(node, where.WhereNode) and node.connector == where.AND and not node.negated
    if is_and:
        for child in node.children:
            yield from split_conjunction(child)
    else:
        yield node


def list_own_columns(term: Any, alias: str) -> list[Any]:
    """Return the fields on the left of a lookup, if they are columns of one table."""
    left = getattr(term, "lhs", None)
    if isinstance(left, expressions.ColPairs):
        return [*left.targets] if left.alias == alias else []
    return [left.target] if isinstance(left, expressions.Col) and left.alias == alias else []


def find_comparison(term: Any, alias: str, connection: Any) -> Comparison | None:
    """Return a term's parts if it compares one table's columns to constants."""
    fields = list_own_columns(term, alias)
    if not fields or term.lookup_name not in ("exact", "in") or not _is_allowed(term):
        return None
    if not term.rhs_is_direct_value():
        return None
    is_tuple = isinstance(term.lhs, expressions.ColPairs)
    alternatives = term.rhs if term.lookup_name == "in" else [term.rhs]
    rows = [alternative if is_tuple else (alternative,) for alternative in alternatives]
    if any(hasattr(value, "resolve_expression") for row in rows for value in row):
        return None
    targets = [getattr(field, "target_field", field) for field in fields]
    values = [
        tuple(
            field.get_db_prep_value(value, connection, prepared=not is_tuple)
            for field, value in zip(targets, row, strict=True)
        )
        for row in rows
    ]
    return Comparison([field.column for field in fields], values)


def _is_allowed(node: Any) -> bool:
    kind = type(node)
    extra = getattr(node, "extra", {})
    if kind is expressions.Func:
        return extra.keys() == {"function"} and extra["function"].lower() in PURE_FUNCTIONS
    if kind is functions.Random or extra.keys() & {"function", "template"}:
        return False
    is_listed = kind.__module__ == expressions.__name__ and kind.__name__ in _CLASSES
    return is_listed or kind.__module__.startswith(_MODULES)


def _is_plain_query(query: Any) -> bool:
    is_builtin = type(query).__module__.startswith("django.")
    has_raw_sql = query.extra or query.extra_tables or query.extra_order_by
    is_random = any(isinstance(ordering, str) and ordering == "?" for ordering in query.order_by)
    has_plain_tables = all(
        type(table) in _TABLES and table.filtered_relation is None
        for table in query.alias_map.values()
    )
    return (
        is_builtin
        and has_plain_tables
        and not (has_raw_sql or is_random or query.select_for_update)
    )


def _list_query_parts(query: Any) -> list[Any]:
    def is_expression(term: Any) -> bool:
        named = getattr(term, "expression", term)  # F("name").desc()
        return not isinstance(named, str) and type(named) is not expressions.F

    ordering = filter(is_expression, query.order_by)
    return [query.where, *query.annotations.values(), *query.combined_queries, *ordering]
