"""Decides whether a SQLAlchemy condition may be evaluated twice, and which keys it names."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.sql import operators
from sqlalchemy.sql.expression import BooleanClauseList, Grouping

from tidegate.capture.sqlalchemy.internals import has_modifiers
from tidegate.capture.writes import PURE_FUNCTIONS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


# By `__visit_name__`. Text, literal columns, sequences and samples are absent on purpose.
_CONSTRUCTS: Final = frozenset(
    {
        *("bindparam", "null", "true", "false", "column", "tuple", "array", "label", "grouping"),
        *("binary", "unary", "clauselist", "expression_clauselist", "case", "cast", "typeclause"),
        *("type_coerce", "collation", "extract", "function", "over", "label_reference"),
        *("select", "compound_select", "select_statement_grouping", "table", "alias", "subquery"),
        *("cte", "join", "lambda_element", "textual_label_reference"),
    }
)
_OPERATORS: Final = frozenset({"@>", "<@", "&&", "?", "?|", "?&", "->", "->>", "#>", "#>>", "~"})


def is_repeatable(conditions: Iterable[Any]) -> bool:
    """Return whether conditions consist only of constructs that have no side effect."""
    pending, seen = list(conditions), set()
    while pending:
        if id(element := pending.pop()) in seen:
            continue
        seen.add(id(element))
        if not _is_allowed(element):
            return False
        if isinstance(element, sa.ColumnClause) and element.table is not None:
            pending.append(element.table)
        elif not isinstance(element, sa.TableClause):
            pending += element.get_children()
    return True


def split_conjunction(conditions: Iterable[Any]) -> Iterator[Any]:
    """Yield the terms that ``AND`` joins."""
    for one in conditions:
        if isinstance(one, Grouping):
            yield from split_conjunction([one.element])
        elif isinstance(one, BooleanClauseList) and one.operator is operators.and_:
            yield from split_conjunction(one.clauses)
        else:
            yield one


def find_comparison(term: Any) -> tuple[list[Any], sa.BindParameter[Any], bool] | None:
    """Return the columns and the parameter of ``=`` or ``IN``, and whether it is ``IN``."""
    if not isinstance(term, sa.BinaryExpression) or not isinstance(term.right, sa.BindParameter):
        return None
    is_list = term.operator is operators.in_op
    columns = [*term.left.clauses] if is_list and isinstance(term.left, sa.Tuple) else [term.left]
    is_plain = all(isinstance(column, sa.ColumnClause) for column in columns)
    return (
        (columns, term.right, is_list)
        if is_plain and (is_list or term.operator is operators.eq)
        else None
    )


def _is_allowed(element: Any) -> bool:
    kind = getattr(element, "__visit_name__", None)
    is_builtin = type(element).__module__.startswith("sqlalchemy.") or kind == "table"
    if kind not in _CONSTRUCTS or not is_builtin:
        return False
    if kind == "column":
        return not element.is_literal or element.name == "*" or element.name.isdigit()
    if kind == "function":
        return not element.packagenames and element.name.lower() in PURE_FUNCTIONS
    if kind in ("select", "compound_select", "cte"):
        return not has_modifiers(element)
    operator = getattr(element, "operator", None) if kind in ("binary", "unary") else None
    return not isinstance(operator, operators.custom_op) or operator.opstring in _OPERATORS
