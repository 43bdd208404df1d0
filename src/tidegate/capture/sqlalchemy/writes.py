"""Describes a compiled SQLAlchemy statement as a `writes.Write`."""

from __future__ import annotations

import re
from functools import cached_property
from itertools import chain, product
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.engine.interfaces import ExecuteStyle
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.sql import visitors

from tidegate.capture.graph import Role
from tidegate.capture.returning import can_append
from tidegate.capture.sqlalchemy import internals
from tidegate.capture.sqlalchemy.conditions import (
    find_comparison,
    has_template,
    is_repeatable,
    may_hide_disjunction,
    split_conjunction,
)
from tidegate.capture.writes import COMPUTED, Conflict, NamedKeys, Write, is_plain_key

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.capture.graph import Key, Link, Row, Table
    from tidegate.capture.sqlalchemy.conditions import Comparison
    from tidegate.capture.sqlalchemy.database import SqlalchemyDatabase

    _Parameters = dict[str, Any]


_WRITES_SEVERAL: Final = ("mysql", "mariadb")

_queries: Final[WeakKeyDictionary[Any, sa.util.LRUCache[Any, Any]]] = WeakKeyDictionary()
"""For a compiled statement, SQLAlchemy's cache of the queries that repeat its condition. They share
its parameter objects, so another statement's values could not be passed to them."""


class _KeyTerm(NamedTuple):
    """A comparison that restricts some columns of the primary key.

    Attributes:
        alternatives: for each set of parameters, the values that it allows in those columns.
    """

    names: list[str]
    alternatives: list[list[Key]]


class _Concatenated(sa.FunctionElement[Any]):
    """An expression whose SQL is that of its parts, with nothing between them."""

    inherit_cache = True


@compiles(_Concatenated)
def _compile_parts(element: _Concatenated, compiler: Any, **_: Any) -> str:
    return "".join(compiler.process(part) for part in element.clauses)


def list_targets(compiled: Any) -> list[Any]:
    """Return the tables or aliases that a statement writes. Only MySQL can write several."""
    state = compiled.dml_compile_state
    first = state.statement.table
    while isinstance(first, sa.Join):
        first = first.left
    first = internals.strip_annotations(first)
    if not compiled.isupdate or compiled.dialect.name not in _WRITES_SEVERAL:
        return [first]
    keys = internals.list_value_rows(state)[0]
    columns = [key for key in keys if getattr(key, "table", None) is not None]
    others = [_find_target(compiled, first, column) for column in columns]
    return list(dict.fromkeys([first, *others]))


def _find_target(compiled: Any, first: Any, column: Any) -> Any:
    """Return the table or alias that a column among the keys of ``values()`` belongs to.

    If the first target is an alias, the ORM gives its table's columns. Only MySQL can write that
    table beside the alias.
    """
    table = internals.strip_annotations(column.table)
    if table is first or table is not remove_alias(first):
        return table
    if compiled.isupdate and compiled.dialect.name in _WRITES_SEVERAL:
        others = internals.list_joined_tables(compiled.dml_compile_state)
        if table in map(internals.strip_annotations, others):
            return table
    return first


def remove_alias(target: Any) -> Any:
    """Return the table behind a target."""
    return internals.strip_annotations(target.element) if isinstance(target, sa.Alias) else target


class SqlalchemyWrite(Write):
    """What an execution context is about to do to one of its `list_targets`."""

    database: SqlalchemyDatabase

    def __init__(self, context: Any, target: Any, table: Table, *, is_flush: bool) -> None:
        self._context = context
        self._compiled = context.compiled
        self._dialect = context.dialect
        self._state = self._compiled.dml_compile_state
        self._statement = self._state.statement
        self._target = target
        self._stored: sa.Table = remove_alias(target)
        self.table = table
        self.is_bulk = not is_flush
        self.is_many = context.execute_style is not ExecuteStyle.EXECUTE
        if context.isinsert:
            self.verb = "insert"
            self._read_conflict()
            counter = self._stored.autoincrement_column
            self.counter = None if counter is None else counter.name
        elif context.isupdate:
            self.verb = "update"
            self._set_assigned(self._list_set_columns())
        else:
            self.verb = "delete"
        self.links = [link for link in table.links if self._is_relevant(link)]
        # A flush sets only what has changed, but a statement may repeat a row's other values.
        if self.is_bulk:
            self.compared = [
                link
                for link in self.links
                if any((table, name) in link.watch.ignored for name in self.assigned)
            ]

    @cached_property
    def qualifier(self) -> str:  # type: ignore[override]
        """The table's alias or name. SQLite's ``RETURNING`` knows no alias."""
        name = self._stored.name if self._dialect.name == "sqlite" else self._get_name()
        return self.database.quote(name)

    @cached_property
    def has_returning(self) -> bool:  # type: ignore[override]
        """Whether it returns one of the table's columns."""
        return self._mentions_target(internals.list_returned(self._compiled))

    @property
    def can_return(self) -> bool:  # type: ignore[override]
        """Whether a `HidingCursor` can take the place of the driver's."""
        context = self._context
        dialect = self._dialect
        has_own = bool(internals.list_returned(self._compiled))
        if internals.is_streamed(context) or not can_append(
            context.statement, has_returning=has_own
        ):
            return False
        if self._compiled.postfetch_lastrowid and dialect.is_async:
            return False  # the adapter would lose lastrowid
        if context.execute_style is not ExecuteStyle.EXECUTEMANY:
            return True
        # The cursor would execute each set of parameters by itself. That must not replace
        # psycopg2's batches, or asyncpg's, which is atomic even under autocommit.
        is_paged = getattr(dialect, "executemany_mode", None) and dialect.executemany_mode.value
        is_atomic_batch = dialect.driver == "asyncpg" and not self.database.holds_locks()
        return not (has_own or is_paged or is_atomic_batch)

    @property
    def is_slow_to_return(self) -> bool:  # type: ignore[override]
        """Whether the driver's own ``executemany`` is faster than a loop."""
        return self._dialect.is_async and self._context.execute_style is ExecuteStyle.EXECUTEMANY

    def reads_columns(self) -> bool:
        """Return whether the condition mentions the table."""
        return self._mentions_target(self._conditions)

    def is_repeatable(self) -> bool:
        """Return whether a query would find the same rows, with no side effect."""
        return self._is_repeatable

    def has_joins(self) -> bool:
        """Return whether the statement has other tables."""
        is_join = isinstance(self._statement.table, sa.Join)
        return is_join or bool(internals.list_joined_tables(self._state))

    def find_keys(self) -> NamedKeys | None:
        """Return the keys in comparisons with ``=`` and ``IN``."""
        return self._named_keys

    def select(self, values: Sequence[str], suffix: str = "") -> list[Row]:
        """Run the conditions of the compiled statement, which include the ORM's own criteria."""
        database = self.database
        labelled = [self._build_value(value).label(f"v{n}") for n, value in enumerate(values)]
        query = sa.select(*labelled).select_from(*self._sources).where(*self._conditions)
        if suffix:
            query = query.suffix_with(suffix)
        options = database.options | {
            "compiled_cache": _queries.setdefault(self._compiled, sa.util.LRUCache(4)),
            "schema_translate_map": database.schemas or None,
        }
        rows: list[Row] = []
        for parameters in self._parameters:
            names = self._compiled.bind_names.items()
            given = {bind.key: parameters[name] for bind, name in names if name in parameters}
            rows += map(tuple, database.connection.execute(query, given, execution_options=options))
        if self.has_joins() and self.table.primary_key:  # a join may repeat a row
            return [*{row[: len(self.table.key)]: row for row in rows}.values()]
        return rows

    def list_values(self) -> list[dict[str, Any]] | None:
        """Return the values of the columns that can identify a row."""
        return self._values

    def list_unique(self) -> list[tuple[str, ...]] | None:
        """Return the conflict target, or else all unique indexes that the table declares."""
        clause = internals.get_conflict_clause(self._statement)
        indexes: list[list[Any]]
        if elements := getattr(clause, "inferred_target_elements", None):
            indexes = [[self._find_column(element, by_name=True) for element in elements]]
        else:
            indexes = _list_unique_indexes(self._stored)
        if not all(isinstance(column, sa.Column) for index in indexes for column in index):
            # We cannot look up conflicts on an expression. A plain insert would fail on them.
            return [] if self.conflict is Conflict.FAIL else None
        return [tuple(column.name for column in index) for index in indexes if index]

    @cached_property
    def _first(self) -> Any:
        """The statement's first target, which only on MySQL may differ from this write's."""
        return list_targets(self._compiled)[0]

    @cached_property
    def _conditions(self) -> Sequence[Any]:
        return internals.list_conditions(self._statement)

    @cached_property
    def _sources(self) -> list[Any]:
        """The ``FROM`` of a query that repeats the conditions.

        SQLAlchemy adds the tables that a condition names, except those in a ``tstring()``. A join
        in a delete's ``using()`` selects rows too. If it cannot be repeated, the conditions alone
        may still find them.
        """
        table = self._statement.table
        others = internals.list_joined_tables(self._state)
        if not others:
            return [table]
        can_repeat_using = self.verb == "delete" and is_repeatable(others, self._stored)
        if can_repeat_using or has_template(self._conditions):
            return [table, *others]
        return [table]

    @cached_property
    def _is_repeatable(self) -> bool:
        if any(name.endswith("_limit") for name in self._statement.dialect_kwargs):
            return False  # as with mysql_limit, a query might choose other rows
        return is_repeatable([*self._sources, *self._conditions], self._stored)

    @cached_property
    def _parameters(self) -> Sequence[_Parameters]:
        return internals.read_parameters(self._context)

    def _get_name(self) -> str:
        name = self._target.name
        return str(self._compiled.truncated_names.get(("alias", name), name))

    def _build_value(self, sql: str) -> sa.ColumnElement[Any]:
        """Return a select list's entry. A query may give an anonymous alias another name."""
        if self._target is self._stored:
            return sa.literal_column(sql.replace("%%", "%"))
        columns = {self.database.quote(column.name): column for column in self._target.c}
        pattern = re.escape(f"{self.qualifier}.") + f"({'|'.join(map(re.escape, columns))})"
        parts: list[Any] = []
        for index, part in enumerate(re.split(pattern, sql)):
            is_column = index % 2 == 1  # `split` puts each match's group between the texts
            parts.append(columns[part] if is_column else sa.literal_column(part.replace("%%", "%")))
        return _Concatenated(*parts)

    def _is_relevant(self, link: Link) -> bool:
        if self.is_bulk and not link.watch.bulk:
            return False
        if self.verb == "insert" and link.role in (Role.OWN, Role.SUBCLASS, Role.RELATION):
            return True
        return self.verb == "delete" or link.is_affected_by(self.assigned)

    def _is_target(self, source: Any) -> bool:
        return source is not None and internals.strip_annotations(source) is self._target

    def _mentions_target(self, elements: Sequence[Any]) -> bool:
        parts = (part for element in elements for part in visitors.iterate(element))
        # An element may also be a whole table, as in `returning(table)`.
        columns = (column for element in elements for column in getattr(element, "c", ()))
        return any(
            isinstance(part, sa.ColumnClause) and (self._is_target(part.table) or part.name == "*")
            for part in chain(parts, columns)
        )

    def _find_column(self, key: Any, *, by_name: bool = False) -> sa.Column[Any] | None:
        """Return the table's column that a key of ``values()`` or ``set_`` stands for.

        With ``by_name``, a string may also be the column's name in the database.
        """
        columns = self._stored.c
        if isinstance(key, str):
            found = columns.get(key)
            if found is None and by_name:
                return next((column for column in columns if column.name == key), None)
            return found
        while isinstance(key, sa.BinaryExpression):  # an element of an array or a JSON value
            key = key.left
        if not isinstance(key, sa.ColumnClause):
            return None
        if key.table is None or _find_target(self._compiled, self._first, key) is self._target:
            return columns.get(key.key)
        return None

    def _list_set_columns(self) -> list[sa.Column[Any] | None]:
        """Return the columns that an update sets, with ``None`` for those of other tables."""
        keys = [*internals.list_value_rows(self._state)[0], *(self._compiled.column_keys or ())]
        if self._first is not self._target:
            keys = [key for key in keys if not isinstance(key, str)]  # those name the first table's
        columns: list[sa.Column[Any] | None] = []
        for key in keys:
            if isinstance(key, sa.Tuple):  # SET (a, b) = ...
                columns += map(self._find_column, key.clauses)
            else:
                columns.append(self._find_column(key))
        is_written = any(column is not None for column in columns) or not self.has_joins()
        if is_written:
            columns += [column for column in self._stored.c if column.onupdate is not None]
        return columns

    def _set_assigned(self, columns: Sequence[sa.Column[Any] | None]) -> None:
        """Add the columns that the server sets. Computed ones matter only if events read them."""
        if names := {column.name for column in columns if column is not None}:
            read = {name for column in self.table.columns for name in column.inputs}
            for column in self._stored.c:
                if column.server_onupdate and (column.computed is None or column.name in read):
                    names.add(column.name)
        self.assigned = names

    def _read_conflict(self) -> None:
        clause = internals.get_conflict_clause(self._statement)
        prefixes = " ".join(
            str(text).upper()
            for text, dialect in internals.list_prefixes(self._statement)
            if dialect in (None, "*", self._dialect.name)
        )
        if "REPLACE" in prefixes:
            self.conflict = Conflict.REPLACE
            self._set_assigned([*self._stored.c])
        elif keys := internals.list_conflict_updates(clause):
            self.conflict = Conflict.UPDATE
            self._set_assigned([self._find_column(key, by_name=True) for key in keys])
        elif clause is not None or "IGNORE" in prefixes:
            self.conflict = Conflict.SKIP

    def _get_encoder(self, kind: Any) -> Callable[[Any], Any]:
        """Return what converts a value for the driver, or to `COMPUTED` if SQL converts it."""
        implementation = kind.dialect_impl(self._dialect)
        if implementation.bind_expression(sa.bindparam(None, type_=kind)) is not None:
            return lambda _: COMPUTED
        return implementation.bind_processor(self._dialect) or (lambda value: value)

    def _find_parameter_name(self, bind: sa.BindParameter[Any]) -> str | None:
        compiled = self._compiled
        return compiled.bind_names.get(compiled.binds.get(bind.key))  # type: ignore[no-any-return]

    @cached_property
    def _named_keys(self) -> NamedKeys | None:
        if self.verb == "insert" or not self.table.primary_key:
            return None
        terms = [*split_conjunction(self._conditions)]
        key_names = [column.name for column in self.table.primary_key]
        unrestricted = set(key_names)
        key_terms = []
        for comparison in filter(None, map(find_comparison, terms)):
            # A second comparison of a column is a further condition, like any other term.
            if (key_term := self._read_key_term(comparison, unrestricted)) is not None:
                key_terms.append(key_term)
                unrestricted.difference_update(key_term.names)
        if unrestricted or any(map(may_hide_disjunction, terms)):
            return None  # it may write rows with any key
        keys = _combine_key_terms(key_terms, key_names)
        is_exact = len(key_terms) == len(terms) and not self.has_joins() and self.is_repeatable()
        return NamedKeys(keys, is_exact) if all(map(is_plain_key, keys)) else None

    def _read_key_term(self, comparison: Comparison, wanted: set[str]) -> _KeyTerm | None:
        """Return the values that a comparison allows, if it has only ``wanted`` columns of ours."""
        columns, parameter, is_list = comparison
        if not all(self._is_target(column.table) and column.name in wanted for column in columns):
            return None
        if (name := self._find_parameter_name(parameter)) is None:
            return None
        types = getattr(parameter.type, "types", None) or [parameter.type]  # a tuple has several
        encoders = [self._get_encoder(kind) for kind in types]
        alternatives = [
            _encode_alternatives(parameters[name], encoders, is_list=is_list)
            for parameters in self._parameters
        ]
        return _KeyTerm([column.name for column in columns], alternatives)

    @cached_property
    def _values(self) -> list[dict[str, Any]] | None:
        if getattr(self._statement, "select", None) is not None:
            return None
        columns = self._list_identifying_columns()
        encoders = {column: self._get_encoder(column.type) for column in columns}
        rows = []
        for index, given in enumerate(internals.list_value_rows(self._state)):
            elements = {self._find_column(key): value for key, value in given.items()}
            sources = {
                column: self._locate_value(column, elements.get(column), index)
                for column in columns
            }
            for parameters in self._parameters:
                row = {}
                for column, source in sources.items():
                    if source is COMPUTED:
                        row[column.name] = COMPUTED
                    elif source is not None:
                        row[column.name] = encoders[column](parameters[source])
                rows.append(row)
        return rows

    def _list_identifying_columns(self) -> list[sa.Column[Any]]:
        """Return the key, and the unique columns that decide a conflict or an update's lock."""
        names = {column.name for column in self.table.key}
        if self.verb == "insert":
            names.update(*(self.list_unique() or ()))
        else:
            names.update(self.assigned_unique)
        return [column for column in self._stored.c if column.name in names]

    def _locate_value(self, column: sa.Column[Any], element: Any, index: int) -> Any:
        """Return the name of a column's parameter, `COMPUTED`, or ``None`` if it has no value."""
        if isinstance(element, sa.BindParameter) and (name := self._find_parameter_name(element)):
            return name
        if isinstance(element, sa.Null):
            return None
        if isinstance(element, sa.ClauseElement) and not isinstance(element, sa.BindParameter):
            return COMPUTED
        names = f"{column.key}_m{index}", column.key  # the first is for VALUES with several rows
        return next((name for name in names if name in self._parameters[0]), None)


def _list_unique_indexes(table: sa.Table) -> list[list[Any]]:
    """Return the columns or expressions of each unique constraint and index."""
    kinds = sa.PrimaryKeyConstraint | sa.UniqueConstraint
    indexes: list[list[Any]] = [
        [*constraint.columns] for constraint in table.constraints if isinstance(constraint, kinds)
    ]
    return indexes + [[*index.expressions] for index in table.indexes if index.unique]


def _encode_alternatives(
    given: Any, encoders: Sequence[Callable[[Any], Any]], *, is_list: bool
) -> list[Key]:
    """Return the alternatives that a comparison allows, each with a value for each column."""
    alternatives = given if is_list else [given]
    if len(encoders) == 1:
        (encode,) = encoders
        return [(encode(value),) for value in alternatives]
    return [
        tuple([encode(value) for encode, value in zip(encoders, values, strict=True)])
        for values in alternatives
    ]


def _combine_key_terms(terms: list[_KeyTerm], key_names: list[str]) -> list[Key]:
    """Return the keys that all terms allow. ``b IN (1, 2) AND a = 7`` gives (7, 1) and (7, 2)."""
    names = [name for term in terms for name in term.names]
    order = [names.index(name) for name in key_names]
    keys = []
    # Each set of parameters has its own alternatives.
    for alternatives in zip(*[term.alternatives for term in terms], strict=True):
        for parts in product(*alternatives):
            values = [value for part in parts for value in part]
            keys.append(tuple([values[index] for index in order]))
    return keys
