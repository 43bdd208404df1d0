"""Runs an ``INSERT`` so that the rows that it creates and those that it updates are known."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from django.db import DatabaseError, models, transaction
from django.db.models.constants import OnConflict

from tidegate.django.keys import (
    SQL,
    Keys,
    combine,
    fetch,
    find_keys,
    list_keys,
    lock_rows,
    reads_snapshots,
    run,
)
from tidegate.django.statements import list_changed_columns, list_update_links
from tidegate.django.tracking import Tracker
from tidegate.django.watches import Role

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.django.watches import Link, Table


_ATTEMPTS: Final = 10
_OUT_OF_RANGE: Final = 1690  # MySQL's error


def list_insert_links(table: Table, query: Any) -> list[Link]:
    """Return the links that an insert can affect. A generated key has no children yet."""
    given = {field.column for field in query.fields}
    return [
        link
        for link in table.links
        if link.role in {Role.OWN, Role.RELATION}
        or (link.role is Role.PATH and link.hops[-1].target in given)
    ]


def list_upsert_links(table: Table, query: Any) -> list[Link]:
    """Return the links that the updates of an upsert can affect."""
    return list_update_links(table, list_changed_columns(table, query.update_fields))


class Insert:
    """One statement.

    Args:
        compiler: Django's.
        table: the written one.
        returning: the fields whose values the caller wants for each row.
    """

    def __init__(self, compiler: Any, table: Table, returning: Sequence[Any] | None) -> None:
        self._compiler, self._table, self._returning = compiler, table, list(returning or ())
        # A historical model has its own field objects, so fields are compared by column.
        self._returned = [field.column for field in self._returning]
        self._connection, self._query = compiler.connection, compiler.query
        self._model, self._key = table.model, table.model._meta.pk_fields
        self._name = self._connection.ops.quote_name(table.model._meta.db_table)
        self._can_return = self._connection.features.can_return_rows_from_bulk_insert

    def run(
        self, links: list[Link], updates: list[Link], tracker: Tracker, execute: Callable[[], Any]
    ) -> Any:
        """Execute it, and return what Django expects."""
        if self._query.on_conflict == OnConflict.UPDATE:
            created, result = self._upsert(updates, tracker)
        elif self._query.on_conflict is None and (keys := self._predict_keys()) is not None:
            result = execute()
            created = self._predict_keys() or keys  # a field's pre_save() may have set the key
        elif self._query.on_conflict is None and self._returns_key():
            result = execute()
            indexes = [self._returned.index(field.column) for field in self._key]
            created = self._prepare_keys([[row[index] for index in indexes] for row in result])
        else:
            created, result = self._execute()
        tracker.read_arrivals(links, created)
        return result

    def _upsert(self, links: list[Link], tracker: Tracker) -> tuple[Keys, Any]:
        """Read the conflicting rows first, and start again if there are more by then."""
        connection, alias = self._connection, self._connection.alias
        changed = list_changed_columns(self._table, self._query.update_fields)
        unique = self._list_unique_values()
        arriving = [link for link in links if link.hops and link.hops[-1].target in changed]
        tracker.batch.merges |= bool(arriving)
        # If no old value matters, the statement takes its own locks, in its own order. A row that
        # another transaction inserts meanwhile then counts as created.
        guarded = all(len(one) < len(self._query.objs) for one in unique) or any(
            link in arriving or link.watch.ignored or link.columns & changed for link in links
        )
        conditions, counts = unique, []
        while True:
            locked = self._find_conflicts(conditions, lock=guarded)
            counts.append(len(locked))
            # If the lock finds no more rows, the statement conflicts with itself.
            last = not guarded or len(counts) == _ATTEMPTS or counts[-3:] == [len(locked)] * 3
            with transaction.atomic(alias):
                attempt = Tracker(tracker.batch, tracker.origin)  # a rollback closes its cursors
                attempt.read_before(links, locked, changed)
                if (done := self._try_upsert(None if last else locked)) is not None:
                    break
                transaction.set_rollback(True, alias)
            if self._can_return:  # also finds conflicts on computed and null values
                with transaction.atomic(alias):
                    conditions = [*unique, self._execute()[0]]
                    transaction.set_rollback(True, alias)
        written, result = done
        if not self._can_return and self._predict_keys() is None:
            # Only inserted rows got a new key. Without any, MySQL reports an updated row's.
            inserted = len(self._query.objs) - len(locked)
            generated = bool(written.rows) and written.rows[0] not in locked.rows
            written.rows = written.rows[: max(inserted, 0)] if generated else []
        match = written.match(self._name)
        if not self._can_return:
            match = combine("OR", *(one.match(self._name) for one in unique), match)
        old = locked.match(self._name)
        attempt.read_after()
        attempt.read_arrivals(arriving, locked)
        new = combine("AND", match, SQL(f"NOT ({old.text})", old.params))
        return find_keys(connection, self._model, new), result

    def _find_conflicts(self, conditions: list[Keys], *, lock: bool) -> Keys:
        """Return the rows that an upsert will update.

        Applications sort their objects to avoid deadlocks, so the rows are locked in order. Each
        constraint has its own query, because MySQL would scan and lock other rows for an ``OR``.
        """
        connection, model, order = self._connection, self._model, self._query.unique_fields
        lock = lock or connection.vendor == "sqlite" or reads_snapshots(connection)
        found = [
            lock_rows(connection, model, where, order=order)[0]
            if lock
            else find_keys(connection, model, where)
            for where in (one.match(self._name) for one in conditions if one)
        ]
        return Keys(connection, self._key, list({row: 0 for one in found for row in one.rows}))

    def _try_upsert(self, allowed: Keys | None) -> tuple[Keys, Any] | None:
        """Execute the upsert, or return ``None`` if it meets a row that is not allowed."""
        if allowed is None:
            return self._execute()
        text, params = allowed.match(self._name)
        if self._connection.vendor != "mysql":
            done = self._execute(SQL(f" WHERE {text}", params))
            return done if len(done[0]) == len(self._query.objs) else None
        # MySQL has no WHERE here, so another row makes an assignment overflow.
        key = f"{self._name}.{self._connection.ops.quote_name(self._key[0].column)}"
        guard = (
            f", {key} = IF(EXP(IF({text} AND {key} IS NOT NULL, 0, 1000 + RAND())), {key}, NULL)"
        )
        try:
            return self._execute(SQL(guard, params))
        except DatabaseError as error:
            if error.args[0] != _OUT_OF_RANGE:
                raise
            return None

    def _execute(self, suffix: SQL = SQL("")) -> tuple[Keys, Any]:  # noqa: B008 - immutable
        """Execute the statement, and return the written keys and the caller's values."""
        compiler, connection = self._compiler, self._connection
        compiler.returning_fields = None
        statements = [
            SQL(text + suffix.text, [*p, *suffix.params]) for text, p in compiler.as_sql()
        ]
        if not self._can_return:
            return self._execute_without_returning(statements), []
        columns = [field.get_col(self._model._meta.db_table) for field in self._returning]
        wanted = [list_keys(connection, self._model), *(compiler.compile(c)[0] for c in columns)]
        rows = [
            row
            for text, params in statements
            for row in fetch(connection, SQL(f"{text} RETURNING {', '.join(wanted)}", params))
        ]
        width = len(self._key)
        values = [row[width:] for row in rows] if columns else []
        if converters := compiler.get_converters(columns):
            values = list(compiler.apply_converters(values, converters))
        return Keys(connection, self._key, [row[:width] for row in rows]), values

    def _execute_without_returning(self, statements: list[SQL]) -> Keys:
        """Work out the keys on MySQL. Those of an upsert may include some that it did not write."""
        connection, given = self._connection, self._predict_keys()
        ignoring = self._query.on_conflict == OnConflict.IGNORE and given is not None
        where = (given or Keys(connection, self._key)).match(self._name)
        existing = set(find_keys(connection, self._model, where).rows) if ignoring else set()
        (statement,) = statements
        with run(connection, statement) as cursor:
            first, count = cursor.lastrowid, min(cursor.rowcount, len(self._query.objs))
        if given is None:
            # InnoDB reserves consecutive values for a statement whose rows it knows in advance.
            step = fetch(connection, SQL("SELECT @@auto_increment_increment"))[0][0]
            rows = [(first + n * step,) for n in range(count if first else 0)]
            return Keys(connection, self._key, rows)
        if ignoring:
            found = find_keys(connection, self._model, where).rows
            new = [row for row in found if row not in existing]
            # If there are too few, another transaction deleted a row that existed.
            return Keys(
                connection, self._key, (new if len(new) >= count else found) if count else []
            )
        return given

    def _returns_key(self) -> bool:
        if not self._connection.features.can_return_columns_from_insert:
            return bool(self._returning) and isinstance(self._model._meta.pk, models.AutoField)
        return all(field.column in self._returned for field in self._key)

    def _predict_keys(self) -> Keys | None:
        """Return the objects' own keys, or ``None`` if the database chooses them."""
        rows = self._list_values(self._key)
        if len(rows) < len(self._query.objs):
            return None
        return Keys(self._connection, self._key, rows)

    def _prepare_keys(self, rows: Sequence[Sequence[Any]]) -> Keys:
        prepared = [
            tuple(
                field.get_db_prep_value(value, self._connection)
                for field, value in zip(self._key, row, strict=True)
            )
            for row in rows
        ]
        return Keys(self._connection, self._key, prepared)

    def _list_unique_values(self) -> list[Keys]:
        """Return the objects' values for each constraint that an upsert resolves."""
        meta = self._model._meta
        groups = [self._query.unique_fields]
        if not self._query.unique_fields:  # MySQL uses all
            names = [*meta.unique_together, *(one.fields for one in meta.total_unique_constraints)]
            groups = [
                self._key,
                *(
                    [one]
                    for one in meta.local_concrete_fields
                    if one.unique and not one.primary_key
                ),
                *([meta.get_field(name) for name in group] for group in names),
            ]
        return [Keys(self._connection, fields, self._list_values(fields)) for fields in groups]

    def _list_values(self, fields: Sequence[Any]) -> list[Any]:
        """Return the values of the objects that have a constant for each of these fields."""
        inserted = {field.column: field for field in self._query.fields}
        if any(field.column not in inserted for field in fields):
            return []
        own, rows = [inserted[field.column] for field in fields], []
        for instance in self._query.objs:
            values = [getattr(instance, field.attname) for field in own]
            if not any(one is None or hasattr(one, "resolve_expression") for one in values):
                rows.append(tuple(map(self._compiler.prepare_value, own, values)))
        return rows
