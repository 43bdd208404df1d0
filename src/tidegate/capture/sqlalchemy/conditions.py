"""Decides whether a SQLAlchemy condition may be evaluated twice, and which keys it names."""

from __future__ import annotations

import re
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import sqlalchemy as sa
from sqlalchemy.sql import operators, visitors
from sqlalchemy.sql.expression import BooleanClauseList, Grouping

from tidegate.capture.sqlalchemy.internals import has_modifiers
from tidegate.capture.writes import PURE_FUNCTIONS

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator


# By `__visit_name__`. Sequences and samples are absent on purpose.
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

# All that ``text()`` and ``tstring()`` may contain, besides the written table's columns.
_KEYWORDS: Final = frozenset({"and", "or", "not", "is", "null", "in", "like", "true", "false"})
_COMPARISONS: Final = frozenset({"=", "<>", "!=", "<", "<=", ">", ">=", "between", "(", ")", ","})
_CONSTANT: Final = re.compile(r"\d+|:\w+|'[^'\\]*'")
_TOKEN: Final = re.compile(r"'[^']*'|[\w.:]+|[<>=!]+|\S")


class Comparison(NamedTuple):
    """``column = :value``, ``column IN :values`` or ``(a, b) IN :values``."""

    columns: list[Any]
    parameter: sa.BindParameter[Any]
    is_list: bool


def is_repeatable(conditions: Iterable[Any], table: sa.Table) -> bool:
    """Return whether conditions on a table consist only of constructs without side effects."""
    pending = list(conditions)
    seen = set()
    while pending:
        if id(element := pending.pop()) in seen:
            continue
        seen.add(id(element))
        if isinstance(element, sa.TString):
            text, expressions = _split_template(element, table)
            if not _only_compares(text, table):
                return False
            pending += expressions
            continue
        if isinstance(element, sa.TextClause):
            is_harmless = _only_compares(element.text, table)
        else:
            is_harmless = _is_allowed(element)
        if not is_harmless:
            return False
        if isinstance(element, sa.ColumnClause) and element.table is not None:
            pending.append(element.table)  # which may be a subquery
        elif not isinstance(element, sa.TableClause):
            pending += element.get_children()
    return True


def has_template(conditions: Iterable[Any]) -> bool:
    """Return whether conditions contain a ``tstring()`` at any depth."""
    elements = chain.from_iterable(map(visitors.iterate, conditions))
    return any(isinstance(element, sa.TString) for element in elements)


def split_conjunction(conditions: Iterable[Any]) -> Iterator[Any]:
    """Yield the terms that ``AND`` joins."""
    for condition in conditions:
        if isinstance(condition, Grouping):
            yield from split_conjunction([condition.element])
        elif isinstance(condition, BooleanClauseList) and condition.operator is operators.and_:
            yield from split_conjunction(condition.clauses)
        else:
            yield condition


def may_hide_disjunction(term: Any) -> bool:
    """Return whether a term can undo the others: SQLAlchemy puts no parentheses around text."""
    is_text = isinstance(term, sa.TextClause | sa.TString) or getattr(term, "is_literal", False)
    return is_text and not {"or", "xor", "|"}.isdisjoint(_TOKEN.findall(str(term).lower()))


def find_comparison(term: Any) -> Comparison | None:
    """Return a term's parts if it compares plain columns to a parameter with ``=`` or ``IN``."""
    if not isinstance(term, sa.BinaryExpression) or not isinstance(term.right, sa.BindParameter):
        return None
    is_list = term.operator is operators.in_op
    if not is_list and term.operator is not operators.eq:
        return None
    columns = [*term.left.clauses] if is_list and isinstance(term.left, sa.Tuple) else [term.left]
    if not all(isinstance(column, sa.ColumnClause) for column in columns):
        return None
    return Comparison(columns, term.right, is_list)


def _split_template(template: sa.TString, table: sa.Table) -> tuple[str, list[Any]]:
    """Return a ``tstring()``'s SQL with a parameter for each expression, and the expressions."""
    text = ""
    expressions = []
    parts: list[Any] = template.parts
    for part in parts:
        if isinstance(part, sa.TString):
            nested_text, nested_expressions = _split_template(part, table)
            text += nested_text
            expressions += nested_expressions
        elif part.__visit_name__ in ("tstring_text", "textclause"):
            text += part.text
        elif isinstance(part, sa.TableClause) and part.name == table.name:
            text += part.name
        else:
            text += ":value"
            expressions.append(part)
    return text, expressions


def _only_compares(text: str, table: sa.Table) -> bool:
    """Return whether SQL only compares a table's columns and constants, as in ``lane = :lane``."""
    columns = {
        f"{prefix}{column.name}".lower() for column in table.c for prefix in ("", f"{table.name}.")
    }
    tokens = _TOKEN.findall(text.lower())
    allowed = columns | _KEYWORDS | _COMPARISONS
    before_parenthesis = [token for token, after in pairwise(tokens) if after == "("]
    # A parameter may stand for a template's expression, which may be the name of a function.
    has_call = any(token in columns or token.startswith(":") for token in before_parenthesis)
    return not has_call and all(token in allowed or _CONSTANT.fullmatch(token) for token in tokens)


def _is_allowed(element: Any) -> bool:
    kind = getattr(element, "__visit_name__", None)
    is_builtin = type(element).__module__.startswith("sqlalchemy.") or kind == "table"
    if kind not in _CONSTRUCTS or not is_builtin:
        return False
    if kind == "column":  # a literal one may hold any SQL
        return not element.is_literal or element.name == "*" or element.name.isdigit()
    if kind == "function":
        return not element.packagenames and element.name.lower() in PURE_FUNCTIONS
    if kind in ("select", "compound_select", "cte"):
        return not has_modifiers(element)
    operator = getattr(element, "operator", None) if kind in ("binary", "unary") else None
    return not isinstance(operator, operators.custom_op) or operator.opstring in _OPERATORS
