"""Finds the rows that an UPDATE or a DELETE writes, before it runs.

In general, a query with the statement's conditions locks the matching rows, and the statement is
then restricted to them. It behaves as if it had started with the query, so a row that starts to
match in between is not written unseen. A statement that names its rows by key needs neither step.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.sql import operators, visitors
from sqlalchemy.sql.expression import BooleanClauseList, Grouping

from tidegate.live.orm.keys import add_lock, match_at_once, pick
from tidegate.live.orm.transactions import is_autocommit, note_unseen_write

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence, Set

    from tidegate.live.orm.changes import Changes
    from tidegate.live.orm.graph import Plan
    from tidegate.live.orm.keys import Lock, Row

    _Parameters = dict[str, Any]


_MAX_FETCHED_KEYS: Final = 1000
"""PostgreSQL keeps more keys than this in the server, in a setting that lasts until the commit."""

_UNREPEATABLE: Final = re.compile(r"(?i)\b(?:LIMIT|FETCH|SKIP LOCKED|TABLESAMPLE|RAND|RANDOM)\b")
_PLAIN: Final = (
    *(sa.BinaryExpression, sa.BindParameter, sa.UnaryExpression, BooleanClauseList, Grouping),
    *(sa.Null, sa.True_, sa.False_, sa.Tuple),
)


def read_assignments(statement: Any, target: Any, parameters: _Parameters) -> dict[Any, Any]:
    """Return the value or SQL expression that a statement gives to each of a table's columns."""
    table = _unalias(target)
    # SQLAlchemy 2.0 keeps ordered values apart.
    given = getattr(statement, "_ordered_values", None) or (statement._values or {}).items()
    values = {
        column: value
        for keys, value in given
        for key in (keys.clauses if isinstance(keys, sa.Tuple) else [keys])  # SET (a, b) = ...
        if (column := find_column(target, key)) is not None
    }
    return values | {table.c[key]: value for key, value in parameters.items() if key in table.c}


def find_column(target: Any, key: Any) -> sa.Column[Any] | None:
    """Return the table's column that a key of ``values()`` stands for, if it is one of them."""
    table = _unalias(target)
    if isinstance(key, str):
        return table.c.get(key)  # type: ignore[no-any-return]
    while isinstance(key, sa.BinaryExpression):  # an element of an array or a JSON value
        key = key.left
    source = getattr(key, "table", None)
    is_own = source is None or _is_same(_unalias(source), table)
    return table.c.get(key.key) if is_own and isinstance(key, sa.ColumnClause) else None


def list_implicit_columns(table: sa.Table) -> set[sa.Column[Any]]:
    """Return the columns that any update may change, apart from the computed ones."""
    return {c for c in table.c if (c.onupdate or c.server_onupdate) and c.computed is None}


class Write:
    """An UPDATE or a DELETE, as far as it concerns one table.

    Attributes:
        statement: the statement to run, which `lock_rows` replaces by a restricted one.
        assigned: the columns that it may change, or ``None`` for a delete.
    """

    def __init__(
        self, changes: Changes, plan: Plan, statement: Any, target: Any, sets: list[_Parameters]
    ) -> None:
        self.statement, self.sets = statement, sets
        self._changes, self._plan, self._target = changes, plan, target
        self._lock: Lock = "update" if statement.is_update else "delete"
        self._values: dict[Any, Any] = {}
        self.assigned: set[sa.Column[Any]] | None = None
        if statement.is_update:
            self._values = read_assignments(statement, target, sets[0])
            self.assigned = {*self._values} | list_implicit_columns(plan.table)
            read = plan.moving.union(*(reader.sent for reader, _ in plan.owners))
            self.assigned |= {c for c in read if c.computed and c.table is plan.table}

    def is_relevant(self) -> bool:
        """Return whether the statement can cause an event."""
        return self.assigned is None or self._plan.is_affected_by(self.assigned)

    def observe_by_key(self, prefetch: Callable[[Plan, bool], list[Row]] | None) -> bool:
        """Observe a statement that names its rows by key. Returns false for any other.

        Args:
            prefetch: in a flush, returns the keys of all the rows that it will move or delete, so
                that they are read together.
        """
        changes, plan, assigned = self._changes, self._plan, self.assigned
        if (rows := self._read_named_rows()) is None:
            return False
        if prefetch is not None and plan.links and not (plan.owners or plan.children):
            # A session deletes only the links that it has loaded, and checks the count.
            is_named = all(column in rows[0] for link in plan.links for column in link.columns)
            if assigned is None and is_named and not plan.cascades:
                changes.before_write(plan, rows, None)
                return True
        versions = {reader.mapper.version_id_col for reader, _ in plan.owners if prefetch}
        if rows[0].keys() - versions != set(plan.key) or self._changes_identity():
            return False
        is_complete = len(plan.columns) == len(plan.key)
        if assigned is not None and not (assigned & plan.moving or plan.links):
            if not is_complete and any(set(key) - set(plan.key) for _, key in plan.owners):
                return False
            changes.before_write(plan, rows, assigned, locked=False)
        elif prefetch is not None:
            upcoming = prefetch(plan, assigned is None)
            if not is_complete:
                upcoming, rows = self._lock_by_key(upcoming), self._lock_by_key(rows)
            widest = assigned and plan.moving - set(plan.columns)
            changes.before_write(plan, upcoming, widest, certain=False, locked=not is_complete)
            changes.before_write(plan, rows, assigned, locked=not is_complete)
        else:
            keys = {pick(row, plan.key) for row in rows}
            # A missing row could appear before the statement runs.
            if len(self.sets) == 1 or len(rows := self._lock_by_key(rows)) != len(keys):
                return False
            changes.before_write(plan, rows, assigned)
        return True

    def lock_rows(self) -> Callable[[], None] | None:
        """Observe a statement with one parameter set. Call any result after it has run."""
        changes, plan = self._changes, self._plan
        connection = changes.connection
        query, parameters = self._build_query(), self.sets[0]
        compiled = None if self._is_plain() else query.compile(connection)
        if has_writing_cte(compiled):  # the query would run that part a second time
            note_unseen_write(connection, [plan.table.name])
            return None
        is_repeatable = compiled is None or not _UNREPEATABLE.search(str(compiled))
        can_hold = not is_autocommit(connection)
        can_stash = can_hold and connection.dialect.name == "postgresql"
        changes.lock_database(plan.table)
        first = query.limit(_MAX_FETCHED_KEYS + 1) if can_stash else query
        found = changes.execute(first, parameters).all()
        if can_stash and len(found) > _MAX_FETCHED_KEYS:
            self._stash_keys(query)
            # IS TRUE makes it a hashed filter, and leaves the statement's plan as it was.
            stashed = self._match_stashed(self._locate(plan.key))
            self._restrict(stashed.is_(sa.true()) if is_repeatable else stashed, is_repeatable)
            if self._can_stream():
                return changes.stream_old_rows(plan, self._match_stashed, self.assigned)
            found = changes.execute(self._build_query(), self.sets[0]).all()
            rows, successors = self._split(found)
        else:
            rows, successors = self._split(found)
            keys = [pick(row, plan.key) for row in rows]
            condition = match_at_once(self._locate(plan.key), keys)
            has_nulls = any(value is None for key in keys for value in key)
            if not (is_repeatable or (can_hold and condition is not None)):
                note_unseen_write(connection, [plan.table.name])
            elif condition is not None and not has_nulls:
                self._restrict(condition, is_repeatable)
        changes.before_write(plan, rows, self.assigned, successors=successors)
        return None

    def _locate(self, columns: Sequence[Any]) -> list[Any]:
        """Return the table's columns as the statement refers to them, which may be by an alias."""
        return [self._target.corresponding_column(column) for column in columns]

    def _changes_identity(self) -> bool:
        return any(column in self._values for column in self._plan.columns)

    def _lock_by_key(self, rows: list[Row]) -> list[Row]:
        keys = [pick(row, self._plan.key) for row in rows]
        return self._changes.read_rows(self._plan, self._plan.key, keys, self._lock)

    def _find_filtered_entity(self) -> Any:
        """Return the statement's entity if the ORM will add conditions for it."""
        entity = self.statement.table._annotations.get("parententity")
        if entity is None or "_emit_update_table" in self.statement._annotations:
            return None
        return entity if entity.mapper.single or self.statement._with_options else None

    def _read_named_rows(self) -> list[Row] | None:
        """Return each parameter set's values if all conditions are ``column = parameter``."""
        binds = {}
        for one in _flatten(self.statement._where_criteria):
            if not (
                isinstance(one, sa.BinaryExpression)
                and one.operator is operators.eq
                and isinstance(one.left, sa.Column)
                and isinstance(one.right, sa.BindParameter)
                and _is_same(one.left.table, self._plan.table)
                and (column := self._plan.table.c[one.left.key]) not in binds
            ):
                return None
            binds[column] = one.right
        if not binds or self._find_filtered_entity() is not None:
            return None
        return [
            {column: one.get(bind.key, bind.effective_value) for column, bind in binds.items()}
            for one in self.sets
        ]

    def _is_plain(self) -> bool:
        """Return whether the conditions only compare the table's own columns with values."""
        return all(
            isinstance(element, _PLAIN)
            or (isinstance(element, sa.Column) and _is_same(element.table, self._target))
            for condition in self.statement._where_criteria
            for element in visitors.iterate(condition)
        )

    def _build_query(self) -> sa.Select[Any]:
        """Select `Plan.columns` of the matching rows, then their new values if those change."""
        statement, columns = self.statement, self._locate(self._plan.columns)
        if self._changes_identity():
            columns += [
                sa.type_coerce(self._values.get(own, located), own.type)
                for own, located in zip(self._plan.columns, columns, strict=True)
            ]
        query = sa.select(*(column.label(f"c{n}") for n, column in enumerate(columns)))
        if (entity := self._find_filtered_entity()) is not None:
            query = query.select_from(entity).options(*statement._with_options)
        elif isinstance(statement.table, sa.Join):
            query = query.select_from(statement.table)
        # A condition in text may refer to them by name.
        query = query.add_cte(*(c for c in statement._independent_ctes if not c.element.is_dml))
        query = query.where(*statement._where_criteria).limit(_find_limit(statement))
        return add_lock(query, self._target, self._lock)

    def _split(self, found: Sequence[Any]) -> tuple[list[Row], list[Row] | None]:
        columns = self._plan.columns
        distinct = dict.fromkeys(map(tuple, found))  # a join may repeat a row
        rows = [dict(zip(columns, one, strict=False)) for one in distinct]
        if not self._changes_identity():
            return rows, None
        return rows, [dict(zip(columns, one[len(columns) :], strict=True)) for one in distinct]

    def _restrict(self, condition: Any, is_repeatable: bool) -> None:
        statement = self.statement._generate()
        own = statement._where_criteria
        if is_repeatable or self._reads_other_tables():
            # Parentheses, because a condition in text may contain OR.
            own = own and (Grouping(sa.and_(*own)),)
        else:
            # LIMIT 1 or random() would choose other rows now. The chosen ones are locked.
            dropped = _list_parameters(own) - _list_parameters(self._values.values())
            self.sets = [{k: v for k, v in self.sets[0].items() if k not in dropped}]
            own = ()
        statement._where_criteria = (*own, condition)
        self.statement = statement

    def _reads_other_tables(self) -> bool:
        used = [*self._values.values(), *self.statement._returning]
        return any(
            not _is_same(source, self._target)
            for one in used
            if isinstance(one, sa.ColumnElement)
            for source in one._from_objects
        )

    def _can_stream(self) -> bool:
        plan, assigned = self._plan, self.assigned
        if assigned is None:
            has_dependants = bool(plan.children or any(one.on_delete for one in plan.cascades))
        else:
            has_dependants = any(assigned & parent.columns for _, parent in plan.children)
        same_key = all([*map(id, key)] == [*map(id, plan.key)] for _, key in plan.owners)
        return same_key and not (plan.links or has_dependants or self._changes_identity())

    def _stash_keys(self, query: sa.Select[Any]) -> None:
        rows = query.subquery()
        settings = [
            sa.func.set_config(
                f"tidegate.key{index}",
                sa.func.coalesce(sa.cast(sa.func.array_agg(rows.c[index]), sa.Text), "{}"),
                sa.true(),
            ).is_(None)
            for index in range(len(self._plan.key))
        ]
        self._changes.execute(sa.select(*settings), self.sets[0])

    def _match_stashed(self, columns: Sequence[Any]) -> sa.ColumnElement[bool]:
        arrays = [
            # A subquery hides the length from the planner, which would not hash a long array.
            sa.select(
                sa.cast(sa.func.current_setting(f"tidegate.key{index}"), ARRAY(column.type))
            ).scalar_subquery()
            for index, column in enumerate(self._plan.key)
        ]
        return sa.tuple_(*columns).in_(sa.select(*map(sa.func.unnest, arrays)))


def has_writing_cte(compiled: Any) -> bool:
    """Return whether a compiled statement has an INSERT, UPDATE or DELETE in its WITH clause."""
    if not (ctes := getattr(compiled, "ctes", None)):
        return False
    return any(cte.element.is_dml for cte in ctes)


def _is_same(first: object, second: object) -> bool:
    return hash(first) == hash(second)  # the ORM's annotated copies hash like their originals


def _unalias(target: Any) -> Any:
    return target.element if isinstance(target, sa.Alias) else target


def _flatten(conditions: Sequence[Any]) -> Iterator[Any]:
    for one in conditions:
        if isinstance(one, BooleanClauseList) and one.operator is operators.and_:
            yield from _flatten(one.clauses)
        elif isinstance(one, Grouping):
            yield from _flatten([one.element])
        else:
            yield one


def _list_parameters(expressions: Any) -> Set[str]:
    return {
        element.key
        for one in expressions
        if isinstance(one, sa.ClauseElement)
        for element in visitors.iterate(one)
        if isinstance(element, sa.BindParameter)
    }


def _find_limit(statement: Any) -> Any:
    """Return the LIMIT of a MySQL statement."""
    clause = getattr(statement, "_post_criteria_clause", None)
    limits = [statement.kwargs.get(f"{name}_limit") for name in ("mysql", "mariadb")]
    limits.append(getattr(clause, "_limit_clause", None))
    return next((limit for limit in limits if limit is not None), None)
