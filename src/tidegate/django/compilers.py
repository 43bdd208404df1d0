"""Gives each of Django's connections the three compilers that every write of the ORM crosses."""

from __future__ import annotations

from functools import cache, partial
from typing import TYPE_CHECKING, Any

from django.apps import apps
from django.db import DatabaseError, connections, transaction
from django.db.backends.signals import connection_created

from tidegate.django.databases import VENDORS, list_aliases
from tidegate.django.inserts import Insert, list_insert_links, list_upsert_links
from tidegate.django.keys import SQL, Keys, fetch
from tidegate.django.origins import find_origin
from tidegate.django.publishing import join_transaction
from tidegate.django.raw_sql import in_orm, notice_raw_sql
from tidegate.django.rows import Reader
from tidegate.django.statements import (
    list_changed_columns,
    list_delete_links,
    list_update_links,
    run_delete,
    run_update,
)
from tidegate.django.tracking import collect_changes
from tidegate.django.watches import Role, index_tables
from tidegate.live.suppression import is_suppressed

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.django.origins import Origin
    from tidegate.django.watches import Link, Table


def install_compilers() -> None:
    """Cover this thread's connections, and those that any thread creates later."""
    if "create_connection" in vars(connections):
        return
    create = connections.create_connection
    # connection_created alone is too late: a thread's first write has chosen its compiler by then.
    connections.create_connection = lambda alias: _equip(create(alias))
    connection_created.connect(_equip)
    for connection in connections.all(initialized_only=True):
        _equip(connection)


def _equip(connection: Any, **_: object) -> Any:
    if connection.vendor in VENDORS and notice_raw_sql not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, notice_raw_sql)  # Django pops from the end
        find = connection.ops.compiler
        connection.ops.compiler = lambda name: _extend(name, find(name))
    return connection


@cache
def _extend(name: str, base: type) -> type:
    mixin = _MIXINS.get(name)
    return base if mixin is None or issubclass(base, mixin) else type(name, (mixin, base), {})


class _Compiler:
    query: Any
    connection: Any
    _running = False
    """Set while the statement runs, because one of Django's entry points may call the other."""

    def execute_sql(self, *args: Any, **options: Any) -> Any:
        return self._intercept(super().execute_sql, args, options)  # type: ignore[misc]

    def _intercept(self, method: Callable[..., Any], args: Any, options: Any) -> Any:
        table = index_tables().get(self.query.model._meta.db_table)
        token, nested, self._running = in_orm.set(True), self._running, True
        try:
            if table is None or nested or is_suppressed():
                return method(*args, **options)
            return self._track(table, partial(method, *args, **options))
        finally:
            self._running = nested
            in_orm.reset(token)

    def _track(self, table: Table, execute: partial[Any]) -> Any:
        raise NotImplementedError

    def _accept(self, origin: Origin, links: list[Link]) -> list[Link]:
        """Return the links for which this statement can and should publish."""
        if origin.maintenance:
            meta = self.query.get_meta()
            # Before a migration makes a column the primary key, it may be null or repeated.
            keys = meta.pk_fields, index_tables()[meta.db_table].model._meta.pk_fields
            if len({tuple(one.column for one in fields) for fields in keys}) > 1:
                return []
            return [one for one in links if one.watch.bulk and _is_migrated(self.connection, one)]
        return [link for link in links if link.watch.bulk or self._is_from_object(origin, link)]

    def _is_from_object(self, origin: Origin, link: Link) -> bool:
        if link.role is Role.PATH:
            return origin.instance is not None or origin.collector is not None
        if origin.collector is not None:
            return issubclass(self.query.model, link.watch.declared)
        return isinstance(origin.instance, link.watch.declared)


class _InsertCompiler(_Compiler):
    def _track(self, table: Table, execute: partial[Any]) -> Any:
        links, updates = list_insert_links(table, self.query), list_upsert_links(table, self.query)
        if not links and not updates:
            return execute()
        origin = find_origin(self.query.model)
        links, updates = self._accept(origin, links), self._accept(origin, updates)
        if not links and not updates:
            return execute()
        returning = execute.args[0] if execute.args else execute.keywords.get("returning_fields")
        with (
            join_transaction(self.connection.alias),
            collect_changes(self.connection, origin) as tracker,
        ):
            return Insert(self, table, returning).run(links, updates, tracker, execute)


class _UpdateCompiler(_Compiler):
    _prepared = False

    def execute_returning_sql(self, *args: Any, **options: Any) -> Any:  # Django 6.0
        return self._intercept(super().execute_returning_sql, args, options)  # type: ignore[misc]

    def pre_sql_setup(self) -> None:
        """Rewrite the query only once, although `run_update` needs that before Django does."""
        if not (self._running and self._prepared):
            self._prepared = True
            super().pre_sql_setup()  # type: ignore[misc]

    def _track(self, table: Table, execute: partial[Any]) -> Any:
        changed = list_changed_columns(table, [field for field, _, _ in self.query.values])
        links = list_update_links(table, changed)
        if not links and not self.query.related_updates:
            return execute()
        origin = find_origin(self.query.model)
        links = self._accept(origin, links)
        if not links and not self.query.related_updates:
            return execute()
        with (
            join_transaction(self.connection.alias),
            collect_changes(self.connection, origin) as tracker,
        ):
            if links:
                return run_update(self, table, links, tracker, execute)
            with tracker.batch.share():
                return execute()


class _DeleteCompiler(_Compiler):
    def _track(self, table: Table, execute: partial[Any]) -> Any:
        origin = find_origin(self.query.model)
        links = self._accept(origin, list_delete_links(table))
        cascades = bool(table.cascades)
        if cascades and origin.maintenance:
            every = [
                link for one in index_tables().values() for link in one.links if link.watch.bulk
            ]
            cascades = bool(every) and self._accept(origin, every) == every
            cascades = cascades and _has_cascades(self.connection)
        if not links and not cascades:
            return execute()
        with (
            join_transaction(self.connection.alias),
            collect_changes(self.connection, origin) as tracker,
        ):
            return run_delete(self, table, links, tracker, execute, cascades=cascades)


_MIXINS: dict[str, type] = {
    "SQLInsertCompiler": _InsertCompiler,
    "SQLUpdateCompiler": _UpdateCompiler,
    "SQLDeleteCompiler": _DeleteCompiler,
}


def _is_migrated(connection: Any, link: Link) -> bool:
    """Return whether the outbox exists, and every table and column that a link reads."""
    if not apps.is_installed("tidegate.django") or connection.alias not in list_aliases():
        return False
    model = link.hops[-1].model if link.hops else link.watch.model
    try:
        with transaction.atomic(connection.alias):
            fetch(connection, SQL("SELECT frame, channels FROM tidegate_outbox WHERE 1 = 0"))
            _probe(connection, model._meta.pk_fields)
            Reader(connection, link).read(Keys(connection, model._meta.pk_fields))
    except DatabaseError:
        return False
    return True


def _has_cascades(connection: Any) -> bool:
    try:
        with transaction.atomic(connection.alias):
            for key in (key for table in index_tables().values() for key in table.cascades):
                _probe(connection, [key, *key.model._meta.pk_fields])
                _probe(connection, [key.target_field, *key.target_field.model._meta.pk_fields])
    except DatabaseError:
        return False
    return True


def _probe(connection: Any, fields: Any) -> None:
    quote = connection.ops.quote_name
    columns = ", ".join(f"t.{quote(field.column)}" for field in fields)
    table = quote(fields[0].model._meta.db_table)
    fetch(connection, SQL(f"SELECT {columns} FROM {table} t WHERE 1 = 0"))
