"""Finds the rows that an INSERT writes, and those that it overwrites on a conflict.

The keys come from the parameters if they are there, and otherwise from ``RETURNING``. Where that
is not available, the rows are looked up by their unique values before and after the statement.
The application's result keeps its columns and its row count.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.dialects.postgresql import ARRAY
from sqlalchemy.sql import visitors

from tidegate.live.orm.keys import list_columns, match_in_chunks, pick, substitute
from tidegate.live.orm.transactions import is_autocommit, note_unseen_write
from tidegate.live.orm.updates import (
    find_column,
    has_writing_cte,
    list_implicit_columns,
    read_assignments,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from tidegate.live.orm.changes import Changes
    from tidegate.live.orm.graph import Plan
    from tidegate.live.orm.keys import Row

    _Result = sa.CursorResult[Any]
    _ReadRows = Callable[[_Result], list[Row]]


_OVERWRITTEN: Final = "tidegate.overwritten"
_MAX_RECORDED: Final = 5000
"""Appending to a setting takes quadratic time."""

_CONDITIONS_PER_QUERY: Final = 200
"""SQLite limits the depth of an expression."""


class Insert:
    """An INSERT, with or without a conflict clause.

    Attributes:
        statement: the statement to run, which `observe` may extend.
    """

    def __init__(
        self, changes: Changes, plan: Plan, statement: Any, sets: list[dict[str, Any]]
    ) -> None:
        self.statement, self.sets = statement, sets
        self._changes, self._plan, self._table = changes, plan, plan.table
        self._dialect = changes.connection.dialect
        self._clause = statement._post_values_clause
        prefixes = " ".join(
            str(text).upper()
            for text, dialect in statement._prefixes
            if dialect in (None, "*", self._dialect.name)
        )
        updates = _read_conflict_updates(self._clause)
        # What a conflict sets in the existing row. Empty if a conflict skips the row, or fails.
        self._assigned = {c for key in updates if (c := _find_by_name(plan.table, key)) is not None}
        if "REPLACE" in prefixes:
            self._assigned = set(plan.table.c)
        elif self._assigned:
            self._assigned |= {c for c in list_implicit_columns(plan.table) if c.server_onupdate}
        self._may_conflict = self._clause is not None or "IGNORE" in prefixes or self._assigned
        groups = [*(key for _, key in plan.owners), *(link.columns for link in plan.links)]
        self._needed = tuple(dict.fromkeys(column for group in groups for column in group))

    def needs_single_sets(self) -> bool:
        """Return whether the parameter sets must run one by one to return their keys.

        With ``RETURNING``, SQLAlchemy would merge them into one statement. A subquery would then
        miss the earlier rows, and PostgreSQL would reject two conflicts with the same row.
        """
        statement, dialect = self.statement, self._dialect
        is_merged = bool(statement._returning or statement._return_defaults)
        if len(self.sets) == 1 or is_merged or not (self._needed and self._can_return()):
            return False
        if self._assigned:
            return not self._is_found_by_values()
        if statement.select is not None:
            return True
        generators: list[Any] = [column.default for column in self._table.c if column.default]
        defaults = [one.arg for one in generators if one.is_clause_element]
        return not dialect.use_insertmanyvalues_wo_returning and any(
            isinstance(element, sa.ScalarSelect | sa.TextClause)
            for value in (*(statement._values or {}).values(), *defaults)
            for element in visitors.iterate(value)
        )

    def observe(self) -> Callable[[_Result], None] | None:
        """Prepare for the statement. Pass its result to the returned function."""
        changes, plan = self._changes, self._plan
        if not (self._needed or (self._assigned and plan.is_affected_by(self._assigned))):
            return None
        source = self.statement.select
        if source is not None and has_writing_cte(source.compile(changes.connection)):
            self._assigned = set()  # looking for conflicts would run that part a second time
        existing: list[Row] = []
        if self._assigned:
            existing = self._read_conflicts(lock=bool(self._assigned & plan.moving))
            changes.before_write(plan, existing, self._assigned, certain=False)
        read_raced = self._record_overwritten(existing)
        read_rows = self._choose_source(existing) if self._needed else None

        def finish(result: _Result) -> None:
            rows = read_rows(result) if read_rows else []
            if read_raced is not None:
                read_raced()
            changes.after_insert(plan, rows, self._assigned or None)
            if plan.links and self._assigned:
                changes.after_insert(plan, existing, self._assigned)

        return finish

    def _list_given_rows(self) -> list[Row]:
        """Return the values or SQL expressions that the application passed for each row."""
        table, statement = self._table, self.statement
        if statement._multi_values:
            return [
                {find_column(table, key): _resolve(value, {}) for key, value in row.items()}  # type: ignore[misc]
                if isinstance(row, dict)
                else dict(zip(table.c, row, strict=False))
                for rows in statement._multi_values
                for row in rows
            ]
        return [
            {
                c: _resolve(value, one)
                for c, value in read_assignments(statement, table, one).items()
            }
            for one in self.sets
        ]

    def _choose_source(self, existing: list[Row]) -> _ReadRows:
        statement, table = self.statement, self._table
        is_simple = not (self._may_conflict or statement._multi_values) and statement.select is None
        if is_simple:
            given = self._list_given_rows()
            missing = {c for c in self._needed if not all(_is_known(row, c) for row in given)}
            returns_many = table.implicit_returning and self._dialect.insert_executemany_returning
            reports_key = not (statement._returning or statement._inline) and (
                len(given) == 1 or (statement._return_defaults and returns_many)
            )
            if not missing or (reports_key and missing <= set(table.primary_key)):
                return lambda result: self._read_parameters(result, given, bool(missing))
        is_batched_upsert = self._assigned and len(self.sets) > 1 and not statement._returning
        if self._can_return() and not (is_batched_upsert and self._is_found_by_values()):
            return self._add_returning()
        return self._prepare_lookup(existing)

    def _can_return(self) -> bool:
        """Return whether ``RETURNING`` is available, and leaves the application's result intact."""
        dialect, is_many = self._dialect, len(self.sets) > 1
        if not (dialect.insert_executemany_returning if is_many else dialect.insert_returning):
            return False
        if dialect.name not in ("mysql", "mariadb") or self.statement._returning:
            return True
        # With it, MariaDB reports neither lastrowid nor the row count 2 of an upsert that updates.
        has_lookup = self._table.autoincrement_column is not None or self._is_found_by_values()
        return not has_lookup or (is_many and not self._assigned)

    def _read_parameters(self, result: _Result, given: list[Row], has_key: bool) -> list[Row]:
        rows = [
            {c: row[c] if c in row else sent.get(c.key) for c in self._needed}
            for row, sent in zip(given, result.context.compiled_parameters, strict=True)
        ]
        if has_key:
            keys: list[Any] = result.inserted_primary_key_rows
            for row, key in zip(rows, keys, strict=False):
                row.update(zip(self._table.primary_key, key, strict=True))
                if None in key:
                    note_unseen_write(self._changes.connection, [self._table.name])
        return rows

    def _add_returning(self) -> _ReadRows:
        statement, needed, table = self.statement, self._needed, self._table
        own = bool(statement._returning)
        missing: list[Any] = []
        is_implicit = "_emit_insert_table" in statement._annotations or not (
            own or statement._multi_values or statement.select is not None
        )
        if is_implicit:
            # Unlike returning(), this keeps inserted_primary_key, and the ORM's own columns.
            key = () if statement._return_defaults and not own else table.primary_key
            key = statement._return_defaults_columns or key
            self.statement = statement.return_defaults(*key, supplemental_cols=needed)
        elif missing := list_unreturned(statement, needed):
            # "raw" keeps the ORM from replacing the result, and so its row count, by objects.
            plain = statement if own else statement._annotate({"dml_strategy": "raw"})
            # Labels, because the application's ``RETURNING *`` would make the names ambiguous.
            labels = [column.label(f"tidegate_{n}") for n, column in enumerate(missing)]
            self.statement = plain.returning(*labels)
        is_key_given = self._dialect.name == "sqlite" or (
            is_implicit and all(_is_known(self._list_given_rows()[0], c) for c in table.primary_key)
        )

        def read(result: _Result) -> list[Row]:
            context: Any = result.context
            rows = context.returned_default_rows or () if is_implicit else result.all()
            if not is_implicit:
                result._rewind(rows)
                if own and missing:
                    result.columns(*range(len(result.keys()) - len(missing)))
            if not own:
                result.rowcount = len(rows)
                if not statement._supplemental_returning:  # the application expects no rows
                    result._rewind([])
                    context._is_explicit_returning = False
                if is_implicit and is_key_given and not rows:
                    context.inserted_primary_key_rows = context._setup_ins_pk_from_empty()
            added = {column: index - len(missing) for index, column in enumerate(missing)}
            return [
                {c: row[added[c]] if c in added else row._mapping[c] for c in needed}
                for row in rows
            ]

        return read

    def _prepare_lookup(self, existing: list[Row]) -> _ReadRows:
        """Find the rows by their unique values, and by a counter above its earlier maximum."""
        changes, plan, table = self._changes, self._plan, self._table
        if self._may_conflict and not self._assigned:
            existing = self._read_conflicts(lock=False)
        counter, above = table.autoincrement_column, []
        if not self._is_found_by_values():
            if counter is not None:
                highest = changes.execute(sa.select(sa.func.max(counter))).scalar()
                above = [counter.is_not(None) if highest is None else counter > highest]
            elif not all(c.default is not None or c.server_default is None for c in plan.key):
                note_unseen_write(changes.connection, [table.name])
        selected = self._read_selected() if self.statement.select is not None else None

        def read(result: _Result) -> list[Row]:
            given = self._list_given_rows() if selected is None else selected
            sent = result.context.compiled_parameters
            for index, row in enumerate(given):  # add the keys that Python defaults generated
                for column in (c for c in plan.key if c not in row):
                    if self.statement._multi_values:
                        names = f"{column.key}_m{index}", column.key
                        row[column] = next((sent[0][n] for n in names if n in sent[0]), None)
                    elif selected is None:
                        row[column] = sent[index].get(column.key)
            found = self._read([*self._match_unique(given), *above])
            if self._assigned:
                return existing + found
            known = {pick(row, plan.key) for row in existing}
            return [row for row in found if pick(row, plan.key) not in known]

        return read

    def _is_found_by_values(self) -> bool:
        """Return whether each row has a unique value, and a conflict on it writes that row."""
        conditions = "update_whereclause", "inferred_target_whereclause"
        if self.statement.select is not None or any(
            getattr(self._clause, name, None) is not None for name in conditions
        ):
            return False
        uniques = [
            one for one in self._list_uniques() if all(isinstance(c, sa.Column) for c in one)
        ]
        return all(
            any(all(_is_value(row.get(column)) for column in unique) for unique in uniques)
            for row in self._list_given_rows()
        )

    def _list_uniques(self) -> Sequence[Sequence[Any]]:
        """Return the columns or expressions of each unique index on which a row can conflict."""
        table = self._table
        if elements := getattr(self._clause, "inferred_target_elements", None):
            named = [_find_by_name(table, one) for one in elements]
            return [[e if c is None else c for c, e in zip(named, elements, strict=True)]]
        kinds = sa.PrimaryKeyConstraint | sa.UniqueConstraint
        uniques = [(c.name, [*c.columns]) for c in table.constraints if isinstance(c, kinds)]
        uniques += [(index.name, [*index.expressions]) for index in table.indexes if index.unique]
        target = getattr(self._clause, "constraint_target", None)
        chosen = [columns for name, columns in uniques if target and name == target]
        return chosen or [columns for _, columns in uniques if columns] or [[*self._plan.key]]

    def _read_selected(self) -> list[Row]:
        """Return the unique values that an INSERT ... SELECT will insert."""
        source, table = self.statement.select.subquery(), self._table
        columns = [find_column(table, name) for name in self.statement._select_names]
        unique = list_columns(*(one for unique in self._list_uniques() for one in unique))
        chosen = {c: value for c, value in zip(columns, source.c, strict=False) if c in unique}
        if not chosen:
            return []
        query = sa.select(*(sa.type_coerce(value, c.type) for c, value in chosen.items()))
        rows = self._changes.execute(query, self.sets[0])
        return [dict(zip(chosen, row, strict=True)) for row in rows]

    def _read_conflicts(self, *, lock: bool) -> list[Row]:
        changes, plan = self._changes, self._plan
        changes.lock_database(self._table)
        given = self._list_given_rows() if self.statement.select is None else self._read_selected()
        defaults = {c: c.default.arg for c in self._table.c if c.default and c.default.is_scalar}  # type: ignore[attr-defined]
        # Not a locking read, which on MySQL would lock the gaps and deadlock with other upserts.
        rows = self._read(self._match_unique([defaults | row for row in given]))
        keys = [pick(row, plan.key) for row in rows]
        return changes.read_rows(plan, plan.key, keys, "update") if lock else rows

    def _match_unique(self, given: list[Row]) -> Iterator[Any]:
        partial = getattr(self._clause, "inferred_target_whereclause", None)
        for unique in self._list_uniques():
            columns = list_columns(*unique)
            rows = [
                row for row in given if columns and all(row.get(c) is not None for c in columns)
            ]
            if all(isinstance(one, sa.Column) for one in unique) and all(
                _is_value(row[column]) for row in rows for column in columns
            ):
                conditions = [*match_in_chunks(unique, [pick(row, (*unique,)) for row in rows])]
            else:
                each = [sa.and_(*(e == substitute(e, row) for e in unique)) for row in rows]
                starts = range(0, len(each), _CONDITIONS_PER_QUERY)
                conditions = [sa.or_(*each[n : n + _CONDITIONS_PER_QUERY]) for n in starts]
            yield from (one if partial is None else sa.and_(one, partial) for one in conditions)

    def _read(self, conditions: Any) -> list[Row]:
        columns = self._plan.columns
        query = sa.select(*columns)
        rows = (row for one in conditions for row in self._changes.execute(query.where(one)))
        return [dict(zip(columns, row, strict=True)) for row in dict.fromkeys(rows)]

    def _record_overwritten(self, existing: list[Row]) -> Callable[[], None] | None:
        """On PostgreSQL, make an upsert that can move rows record the values that it overwrites.

        Another transaction may insert a conflicting row after the search for conflicts. Only the
        upsert itself then sees that row's old channel.
        """
        changes, plan = self._changes, self._plan
        moving = [column for column in self._assigned & plan.moving if column not in plan.key]
        if (
            not moving
            or self._dialect.name != "postgresql"
            or len(existing) > _MAX_RECORDED
            or not hasattr(self._clause, "update_whereclause")
            or is_autocommit(changes.connection)
        ):
            return None
        columns = [*plan.key, *moving]
        texts = sa.func.json_build_array(*(sa.cast(column, sa.Text) for column in columns))
        # Literals, because SQLAlchemy does not repeat this clause's parameters for a batch.
        name = sa.literal_column(f"'{_OVERWRITTEN}'", sa.Text)
        recorded = sa.func.current_setting(name, sa.true())
        appended = sa.func.concat(recorded, sa.literal_column("','"), texts)
        record = sa.func.set_config(name, appended, sa.true()).is_not(None)
        clause, self.statement = self._clause._clone(), self.statement._generate()
        own = clause.update_whereclause
        clause.update_whereclause = record if own is None else sa.case((own, record))
        self.statement._post_values_clause = clause

        def read() -> None:
            reset = sa.func.set_config(name, "", sa.true())
            text = changes.execute(sa.select(recorded, reset)).scalar() or ","
            if not (entries := json.loads(f"[{text[1:]}]")):
                return
            arrays = [
                sa.literal([*values], ARRAY(sa.Text)) for values in zip(*entries, strict=True)
            ]
            typed = [
                sa.cast(sa.func.unnest(array), column.type)
                for array, column in zip(arrays, columns, strict=True)
            ]
            known = {pick(row, plan.key) for row in existing}
            for values in changes.execute(sa.select(*typed)).all():
                if values[: len(plan.key)] not in known:
                    known.add(values[: len(plan.key)])
                    changes.add_overwritten(plan, dict(zip(columns, values, strict=True)))

        return read


def list_unreturned(statement: Any, columns: Sequence[Any]) -> list[Any]:
    """Return those of a table's columns that a statement's ``RETURNING`` lacks."""
    # Not `_all_selected_columns`, whose cached value survives a later call of returning().
    selected = (one for entry in statement._returning for one in entry._select_iterable)
    returned = {one for one in selected if isinstance(one, sa.Column)}
    return [column for column in columns if column not in returned]


def _read_conflict_updates(clause: Any) -> list[Any]:
    """Return the keys of ``ON CONFLICT DO UPDATE`` or ``ON DUPLICATE KEY UPDATE``."""
    if clause is None:
        return []
    if hasattr(clause, "clauses"):  # SQLite allows several
        return [key for one in clause.clauses for key in _read_conflict_updates(one)]
    return [*dict(getattr(clause, "update_values_to_set", None) or vars(clause).get("update", ()))]


def _find_by_name(table: sa.Table, key: Any) -> sa.Column[Any] | None:
    if isinstance(key, str):
        return next((c for c in table.c if key in (c.key, c.name)), None)
    return find_column(table, key)


def _resolve(value: Any, parameters: dict[str, Any]) -> Any:
    if isinstance(value, sa.BindParameter):
        return parameters.get(value.key, value.effective_value)
    if not isinstance(value, sa.ClauseElement):
        return value

    def bind(element: Any, **_: object) -> Any:
        is_given = isinstance(element, sa.BindParameter) and element.key in parameters
        return sa.literal(parameters[element.key], element.type) if is_given else None

    return None if isinstance(value, sa.Null) else visitors.replacement_traverse(value, {}, bind)


def _is_value(value: object) -> bool:
    return value is not None and not isinstance(value, sa.ClauseElement)


def _is_known(row: Row, column: sa.Column[Any]) -> bool:
    """Return whether the statement's parameters will have a row's value."""
    if column in row:
        return _is_value(row[column])
    return column.default is not None and (column.default.is_scalar or column.default.is_callable)
