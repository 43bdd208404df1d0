"""Runs an ``UPDATE`` or a ``DELETE`` so that the rows that it writes are known.

The matching rows are locked first, and the statement is narrowed to their keys. It then has the
effect that it would have had at the time of the lock, and no row can join it unseen.
"""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from typing import TYPE_CHECKING, Any

from django.core.exceptions import EmptyResultSet, FullResultSet
from django.db.models import DO_NOTHING
from django.db.models.expressions import Col, ColPairs
from django.db.models.lookups import Exact, In, Lookup
from django.db.models.sql import DeleteQuery, Query
from django.db.models.sql.where import ExtraWhere, WhereNode

from tidegate.django.keys import (
    MYSQL_BATCH,
    NOTHING,
    SQL,
    Keys,
    StoredKeys,
    combine,
    find_keys,
    lock_rows,
    reads_snapshots,
)
from tidegate.django.watches import Role, find_route, index_tables, read_database_action

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator, Sequence

    from tidegate.django.tracking import Tracker
    from tidegate.django.watches import Link, Table


def list_changed_columns(table: Table, fields: Sequence[Any]) -> set[str]:
    """Return the columns that an update of these fields writes, and generated channel fields."""
    generated = {one.column for one in table.model._meta.local_concrete_fields if one.generated}
    choosing = {column for link in table.links for column in link.columns}
    return {one.column for one in fields} | (generated & choosing if fields else set())


def list_update_links(table: Table, changed: Collection[str]) -> list[Link]:
    """Return the links that an update of these columns can affect."""
    name = table.model._meta.db_table
    found: dict[object, Link] = {}
    for link in table.links:
        if link.role is Role.PATH:
            affected = not link.columns.isdisjoint(changed)
        else:
            affected = any((name, column) not in link.watch.ignored for column in changed)
        if affected:  # a parent class's table can also be on the path, which adds nothing
            found.setdefault((link.watch, link.hops), link)
    return list(found.values())


def list_delete_links(table: Table) -> list[Link]:
    """Return the links that a delete can affect."""
    return [link for link in table.links if link.role is not Role.PART]


def run_update(
    compiler: Any, table: Table, links: list[Link], tracker: Tracker, execute: Callable[[], Any]
) -> Any:
    """Execute an update, and return the row count or the rows that Django expects."""
    connection, query, model = compiler.connection, compiler.query, table.model
    compiler.pre_sql_setup()  # replaces joins with a subquery
    if (where := _compile(compiler, query.where)) is None:
        return execute()
    changed = list_changed_columns(table, [field for field, _, _ in query.values])
    assigned = {field.column: (field, value) for field, _, value in query.values}
    fields = model._meta.pk_fields
    rekeyed = any(one.column in changed for one in fields)
    on_path = sorted(
        {c for link in links if link.role is Role.PATH for c in link.columns & changed}
    )
    values = [_qualify(connection, model, column) for column in on_path]
    for key in fields if rekeyed else ():
        stays = key.column not in assigned
        values.append(
            _qualify(connection, model, key.column)
            if stays
            else _compile_value(compiler, *assigned[key.column])
        )
    # Django's update() writes the base table last, which could deadlock with a delete's locks.
    if query.related_updates or any(link.columns & changed for link in links):
        _lock_base_rows(connection, model, links, where, deleting=False)
    keys, rows = lock_rows(
        connection,
        model,
        _skip_locked_strangers(compiler, model, where),
        values=values,
        store=tracker.batch.summarize and not rekeyed and not query.related_updates,
    )
    if rows is not None:  # save() writes every column, but a parent rarely moves
        moved = {
            column
            for n, column in enumerate(on_path)
            if not _is_stored(connection, assigned.get(column), {row[n] for row in rows})
        }
        links = [link for link in links if link.role is not Role.PATH or link.columns & moved]
    arriving = [
        link
        for link in links
        if (rekeyed if link.role is Role.OWN else link.hops[-1].target in changed)
    ]
    tracker.batch.merges |= bool(arriving)
    tracker.read_before(links, keys, changed)
    with tracker.batch.share() if query.related_updates else nullcontext():
        result = _execute_narrowed(compiler, keys, execute)
    tracker.read_after()
    if rekeyed and rows is not None:
        keys = Keys(connection, fields, [row[len(on_path) :] for row in rows])
    tracker.read_arrivals(arriving, keys)
    return result


def run_delete(
    compiler: Any,
    table: Table,
    links: list[Link],
    tracker: Tracker,
    execute: Callable[[], Any],
    *,
    cascades: bool,
) -> Any:
    """Execute a delete, and return its row count. ``cascades`` follows the database's own."""
    given = compiler.query.where
    if not compiler.single_alias or given.contains_aggregate or given.contains_over_clause:
        _replace_joins(compiler)
    if (where := _compile(compiler, compiler.query.where)) is None:
        return execute()
    connection = compiler.connection
    _lock_base_rows(connection, table.model, links, where, deleting=True)
    keys, _ = lock_rows(connection, table.model, where, deleting=True)
    # Children are locked before any read, so that they cannot move between it and the cascade.
    children = list(_lock_cascades(table, keys)) if cascades else []
    for link in links if keys else ():
        _lock_undeclared_cascade(link, keys)
    tracker.batch.merges |= cascades
    tracker.read_before(links, keys, None)
    for child, child_keys, changed in children:
        found = list_delete_links(child) if changed is None else list_update_links(child, changed)
        tracker.read_before([link for link in found if link.watch.bulk], child_keys, changed)
    count = _execute_narrowed(compiler, keys, execute)
    tracker.read_after(gone=keys if count == len(keys) else None)
    return count


def _lock_base_rows(
    connection: Any, model: Any, links: Sequence[Link], where: SQL, *, deleting: bool
) -> None:
    """Lock the matching rows' parts in those parent classes' tables that choose a channel.

    Call it before locking the rows themselves, because ``save()`` writes the base table first.
    """
    watches = {link.watch for link in links if link.role in {Role.OWN, Role.PART}}
    for base in reversed(model._meta.all_parents) if watches else ():
        table = index_tables().get(base._meta.db_table)  # a second base class may be unwatched
        stored = table.links if table else []
        if any(one.watch in watches and one.role is Role.PART and one.columns for one in stored):
            child, match = model, where
            for hop in find_route(model, base):
                target = _qualify(connection, hop.model, hop.target)
                child, match = hop.model, _match_in(connection, target, child, hop.column, match)
            match = _find_candidates(connection, base, match)
            lock_rows(connection, base, match, deleting=deleting, store=True)


def _lock_undeclared_cascade(link: Link, keys: Keys) -> None:
    """Lock a path's rows, parents first, if the database may delete them without Django."""
    if link.role is not Role.PATH:
        return
    connection = keys.connection
    children = [link.watch.model, *(hop.model for hop in link.hops[:-1])]
    steps = list(zip(children, link.hops, strict=True))
    if not any(
        key.column == hop.column and getattr(key.remote_field, "on_delete", None) is DO_NOTHING
        for child, hop in steps
        for key in child._meta.local_concrete_fields
    ):
        return
    for child, hop in reversed(steps):
        parents = keys.match(connection.ops.quote_name(hop.model._meta.db_table))
        column = _qualify(connection, child, hop.column)
        where = _match_in(connection, column, hop.model, hop.target, parents)
        keys, _ = lock_rows(
            connection, child, _find_candidates(connection, child, where), deleting=True
        )


def _match_in(connection: Any, value: SQL, model: Any, column: str, where: SQL) -> SQL:
    """Return the condition that a column of some matching row has this value."""
    table = connection.ops.quote_name(model._meta.db_table)
    select = f"SELECT {_qualify(connection, model, column).text} FROM {table} WHERE {where.text}"
    return SQL(f"{value.text} IN ({select})", where.params)


def _lock_cascades(root: Table, keys: Keys) -> Iterator[tuple[Table, Keys, set[str] | None]]:
    """Yield the rows that the database will delete with these, or the columns that it will set."""
    connection, quote = keys.connection, keys.connection.ops.quote_name
    seen = {root.model: set(keys.rows)}  # rows can refer to each other in a circle
    for table, deleted in (pending := [(root, keys)]):
        for key in table.cascades if deleted else ():
            child = index_tables()[key.model._meta.db_table]
            changed = None if read_database_action(key) == "CASCADE" else {key.column}
            if changed and not list_update_links(child, changed):
                continue
            match = deleted.match("parent")
            where = (
                f"{_qualify(connection, child.model, key.column).text} IN ("
                f"SELECT parent.{quote(key.target_field.column)} "
                f"FROM {quote(table.model._meta.db_table)} parent WHERE {match.text})"
            )
            found, _ = lock_rows(
                connection, child.model, SQL(where, match.params), deleting=changed is None
            )
            if changed is None:
                known = seen.setdefault(child.model, set())
                found.rows = [row for row in found.rows if row not in known]
                known.update(found.rows)
                pending.append((child, found))
            yield child, found, changed


def _execute_narrowed(compiler: Any, keys: Keys, execute: Callable[[], Any]) -> Any:
    query, connection = compiler.query, compiler.connection
    whole = query.order_by or getattr(query, "related_updates", None)
    if connection.vendor != "mysql" or len(keys) <= MYSQL_BATCH or whole:
        with _narrow(compiler, keys):
            return execute()
    count = 0
    for start in range(0, len(keys), MYSQL_BATCH):
        with _narrow(
            compiler, Keys(connection, keys.fields, keys.rows[start : start + MYSQL_BATCH])
        ):
            count += execute()
    return count


@contextmanager
def _narrow(compiler: Any, keys: Keys) -> Iterator[None]:
    query = compiler.query
    where, meta = query.where, query.get_meta()
    conditions = where.children if where.connector == "AND" and not where.negated else [where]
    # A locked row still meets these. They prune partitions, and an unmanaged table's declared key
    # may not be unique. The others, such as a random sample, could choose other rows this time.
    kept = [one for one in conditions if not meta.managed or _is_repeatable(one)]
    table = compiler.connection.ops.quote_name(meta.db_table)
    if isinstance(keys, StoredKeys):
        text, params = keys.narrow(table, complete=len(kept) == len(conditions))
    else:
        text, params = keys.match(table)
        values = getattr(query, "values", ())
        shifts = any(hasattr(value, "resolve_expression") for *_, value in values)
        if shifts and len(keys) > 1 and len(kept) == len(conditions):
            # A unique column can be shifted only in the order of its index, so the planner must
            # not find the rows by their keys instead.
            text = f"CASE WHEN {text} THEN 1 END = 1"
    query.where = WhereNode([*kept, ExtraWhere([text], list(params))])
    try:
        yield
    finally:
        query.where = where


def _is_repeatable(node: Any) -> bool:
    """Return whether a condition depends only on the row's own columns."""
    if isinstance(node, WhereNode):
        return all(map(_is_repeatable, node.children))
    if not isinstance(node, Lookup):
        return False
    operands = [node.lhs, *(node.rhs if isinstance(node.rhs, list | tuple) else [node.rhs])]
    return all(isinstance(one, Col | ColPairs) or not hasattr(one, "as_sql") for one in operands)


def _skip_locked_strangers(compiler: Any, model: Any, where: SQL) -> SQL:
    """Find MySQL's candidates first. Its ``UPDATE`` passes locked rows that do not match.

    A locking read would wait for each locked row that it scans.
    """
    connection, conditions = compiler.connection, compiler.query.where
    if connection.vendor == "mysql" and conditions.connector == "AND" and not conditions.negated:
        for one in conditions.children:
            listed = isinstance(one, Exact | In) and _is_repeatable(one)
            if listed and getattr(getattr(one.lhs, "target", None), "primary_key", False):
                return where
    return _find_candidates(connection, model, where)


def _find_candidates(connection: Any, model: Any, where: SQL) -> SQL:
    """Add the keys that match now, so that MySQL's locking read scans no other rows."""
    if connection.vendor != "mysql" or reads_snapshots(connection) or "RAND(" in where.text:
        return where
    found = find_keys(connection, model, where, f" LIMIT {MYSQL_BATCH + 1}")
    if len(found) > MYSQL_BATCH:
        return where
    match = found.match(connection.ops.quote_name(model._meta.db_table))
    return combine("AND", match, where)


def _replace_joins(compiler: Any) -> None:
    inner = compiler.query.chain(Query)
    inner.clear_select_clause()
    inner.clear_ordering(force=True)
    compiler.query = DeleteQuery(inner.model)
    compiler.query.add_filter("pk__in", inner)
    compiler.single_alias = True


def _compile(compiler: Any, where: Any) -> SQL | None:
    """Return a condition, or ``None`` if Django knows that it matches nothing."""
    try:
        return SQL(*compiler.compile(where))
    except EmptyResultSet:
        return None
    except FullResultSet:
        return SQL(f"NOT {NOTHING.text}")


def _compile_value(compiler: Any, field: Any, value: Any) -> SQL:
    if hasattr(value, "resolve_expression"):
        value = value.resolve_expression(compiler.query, allow_joins=False, for_save=True)
        return SQL(*compiler.compile(value))
    return SQL("%s", [_prepare(compiler.connection, field, value)])


def _prepare(connection: Any, field: Any, value: Any) -> Any:
    if field.remote_field and hasattr(value, "prepare_database_save"):
        value = value.prepare_database_save(field)
    return field.get_db_prep_save(value, connection)


def _is_stored(connection: Any, assignment: tuple[Any, Any] | None, stored: set[Any]) -> bool:
    """Return whether every row certainly has the value that the statement assigns."""
    if assignment is None or hasattr(assignment[1], "resolve_expression"):
        return False
    value = _prepare(connection, *assignment)
    if connection.vendor == "postgresql" and value is not None:
        value = str(int(value) if isinstance(value, int) else value)
    return all(one == value for one in stored)


def _qualify(connection: Any, model: Any, column: str) -> SQL:
    quote = connection.ops.quote_name
    return SQL(f"{quote(model._meta.db_table)}.{quote(column)}")
