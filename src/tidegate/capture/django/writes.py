"""Describes the query of a Django compiler as a `writes.Write`."""

from __future__ import annotations

from functools import cached_property
from itertools import product
from typing import TYPE_CHECKING, Any

from django.core.exceptions import EmptyResultSet, FullResultSet
from django.db.models import AutoField
from django.db.models.constants import OnConflict
from django.db.models.expressions import DatabaseDefault
from django.db.models.sql import DeleteQuery, Query

from tidegate.capture.django.conditions import (
    find_comparison,
    is_repeatable,
    list_own_columns,
    split_conjunction,
)
from tidegate.capture.graph import Role, is_assigned
from tidegate.capture.writes import COMPUTED, Conflict, NamedKeys, Write, is_plain_key

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.capture.django.conditions import Comparison
    from tidegate.capture.django.database import DjangoDatabase
    from tidegate.capture.django.internals import Origin
    from tidegate.capture.graph import Key, Link, Row, Table
    from tidegate.capture.writes import Verb


class DjangoWrite(Write):
    """What a compiler is about to do to its model's table.

    Attributes:
        fields: an insert's, which the compiler sets together with its prepared `rows`.
    """

    database: DjangoDatabase
    fields: Sequence[Any] = ()
    rows: Sequence[Sequence[Any]] = ()

    def __init__(self, compiler: Any, table: Table, verb: Verb) -> None:
        self._compiler = compiler
        self._connection = compiler.connection
        self._query, self._meta = compiler.query, compiler.query.get_meta()
        self.table = table
        self.verb = verb
        if verb == "update":
            self._set_assigned([field for field, _, _ in self._query.values])
        elif verb == "insert":
            conflicts = {OnConflict.IGNORE: Conflict.SKIP, OnConflict.UPDATE: Conflict.UPDATE}
            self.conflict = conflicts.get(self._query.on_conflict, Conflict.FAIL)
            self._set_assigned(self._query.update_fields)
            if isinstance(self._meta.pk, AutoField):
                self.counter = self._meta.pk.column
        self.links = [link for link in table.links if self._is_relevant(link)]

    def apply_origin(self, origin: Origin) -> None:
        """Drop the links for which this kind of operation publishes nothing."""
        if origin.is_migrating:
            # Before a migration makes a column the primary key, it may be null or repeated.
            key = [column.name for column in self.table.primary_key]
            is_current = [field.column for field in self._meta.pk_fields] == key
            self.links = [link for link in self.links if link.watch.bulk and is_current]
        else:
            self.links = [
                link for link in self.links if link.watch.bulk or self._is_object(link, origin)
            ]
        # save() writes every column, so only the stored values tell what it has changed.
        own_roles = Role.OWN, Role.BASE, Role.SUBCLASS
        self.compared = []
        if self.assigned:
            self.compared = [
                link for link in self.links if link.watch.ignored and link.role in own_roles
            ]

    @cached_property
    def qualifier(self) -> str:  # type: ignore[override]
        """The table's name. Django gives a written table no alias."""
        return self.database.quote(self.table.name)

    @property
    def has_returning(self) -> bool:  # type: ignore[override]
        """Whether Django has added ``RETURNING``."""
        features = self._connection.features
        if self.verb == "insert":
            is_supported = features.can_return_columns_from_insert
        else:
            is_supported = getattr(features, "can_return_rows_from_update", False)
        return bool(is_supported and getattr(self._compiler, "returning_fields", None))

    def reads_columns(self) -> bool:
        """Return whether a term of the condition starts with one of the table's columns."""
        return any(list_own_columns(term, self._meta.db_table) for term in self._terms)

    def is_repeatable(self) -> bool:
        """Return whether a query would find the same rows, with no side effect."""
        is_builtin = type(self._query).__module__.startswith("django.")
        return is_builtin and is_repeatable(self._where)

    def has_joins(self) -> bool:
        """Return false, because Django moves joins into a subquery."""
        return False

    def find_keys(self) -> NamedKeys | None:
        """Return the keys in ``exact`` and ``in`` lookups."""
        return self._named_keys

    def select(self, values: Sequence[str], suffix: str = "") -> list[Row]:
        """Run the condition in a query."""
        try:
            condition, parameters = self._compiler.compile(self._where)
        except EmptyResultSet:
            return []
        except FullResultSet:
            condition = "1 = 1"
            parameters = ()
        table = self.database.format_table(self.table)
        query = f"SELECT {', '.join(values)} FROM {table} WHERE {condition}{suffix}"
        return self.database.fetch(query, parameters)

    def list_values(self) -> list[dict[str, Any]]:
        """Return an insert's values, or those that an update gives to unique columns."""
        return self._values

    def list_unique(self) -> list[tuple[str, ...]]:
        """Return ``unique_fields``, or else all the model's unique fields and constraints."""
        meta = self._meta
        groups = [self._query.unique_fields]
        if not self._query.unique_fields:
            names = [
                *meta.unique_together,
                *(constraint.fields for constraint in meta.total_unique_constraints),
            ]
            groups = [
                meta.pk_fields,
                *([field] for field in meta.local_concrete_fields if field.unique),
            ]
            groups += [[meta.get_field(name) for name in group] for group in names]
        return [*dict.fromkeys(tuple(field.column for field in group) for group in groups)]

    def _set_assigned(self, fields: Sequence[Any]) -> None:
        """Add the generated columns that choose a channel or lead to another table."""
        self.assigned = {field.column for field in fields}
        if self.assigned:
            generated = {
                field.column for field in self._meta.local_concrete_fields if field.generated
            }
            self.assigned |= generated & {column.name for column in self.table.routing}

    def _is_relevant(self, link: Link) -> bool:
        if self.verb == "delete":
            return link.role is not Role.SUBCLASS  # Django deletes the base row too
        if self.verb == "insert" and link.role in (Role.OWN, Role.RELATION):
            return True
        if self.verb == "insert" and link.role is not Role.SUBCLASS:
            # Deferred constraints let a child precede its parent, unless that key is generated.
            given = {field.column for field in self._query.fields}
            if is_assigned(link.hops[-1].target, given):
                return True
        return link.is_affected_by(self.assigned)

    def _is_object(self, link: Link, origin: Origin) -> bool:
        """Return whether ``save()`` or ``delete()`` writes an object that a link's watch sees."""
        if link.role is Role.PATH:
            return origin.instance is not None or origin.collector is not None
        model = link.watch.declaration.model
        if origin.collector is not None:
            return self.verb == "delete" and issubclass(self._query.model, model)
        return isinstance(origin.instance, model)

    @cached_property
    def _where(self) -> Any:
        """The condition without joins. An update's compiler has rewritten its own by now."""
        where = self._query.where
        if self.verb != "delete":
            return where
        has_groups = where.contains_aggregate or where.contains_over_clause
        if self._compiler.single_alias and not has_groups:
            return where
        inner = self._query.chain(Query)
        outer = DeleteQuery(self._query.model)
        inner.clear_select_clause()
        inner.clear_ordering(force=True)
        outer.add_filter("pk__in", inner)
        return outer.where

    @cached_property
    def _terms(self) -> list[Any]:
        return [*split_conjunction(self._where)]

    @cached_property
    def _named_keys(self) -> NamedKeys | None:
        if self.verb == "insert":
            return None
        alias = self._meta.db_table
        key_names = [column.name for column in self.table.primary_key]
        unrestricted = set(key_names)
        comparisons = []
        for term in self._terms:
            # A second comparison of a column is a further condition, like any other term.
            is_on_key = {field.column for field in list_own_columns(term, alias)} <= unrestricted
            if is_on_key and (comparison := find_comparison(term, alias, self._connection)):
                comparisons.append(comparison)
                unrestricted.difference_update(comparison.columns)
        if unrestricted:
            return None  # it may write rows with any key
        keys = _combine_comparisons(comparisons, key_names)
        if not all(map(is_plain_key, keys)):
            return None
        return NamedKeys(keys, is_exact=len(comparisons) == len(self._terms))

    @cached_property
    def _values(self) -> list[dict[str, Any]]:
        if self.verb == "update":
            names = {column.name for column in self.table.key} | self.assigned_unique
            values = [
                (field, value) for field, _, value in self._query.values if field.column in names
            ]
            return [{field.column: self._prepare(field, value) for field, value in values}]
        return [
            {
                field.column: COMPUTED if _is_computed(field, value) else value
                for field, value in zip(self.fields, row, strict=True)
                if field is not None and not isinstance(value, DatabaseDefault)
            }
            for row in self.rows
        ]

    def _prepare(self, field: Any, value: Any) -> Any:
        if field.remote_field and hasattr(value, "prepare_database_save"):
            value = value.prepare_database_save(field)
        if _is_computed(field, value):
            return COMPUTED
        return field.get_db_prep_save(value, self._connection)


def _combine_comparisons(comparisons: list[Comparison], key_names: list[str]) -> list[Key]:
    """Return the keys that all of them allow. ``b__in=[1, 2], a=7`` gives (7, 1) and (7, 2)."""
    names = [name for comparison in comparisons for name in comparison.columns]
    order = [names.index(name) for name in key_names]
    keys = []
    for parts in product(*[comparison.alternatives for comparison in comparisons]):
        values = [value for part in parts for value in part]
        keys.append(tuple([values[index] for index in order]))
    return keys


def _is_computed(field: Any, value: Any) -> bool:
    return hasattr(value, "resolve_expression") or hasattr(field, "get_placeholder_sql")
