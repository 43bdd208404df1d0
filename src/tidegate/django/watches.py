"""The watched models, and for each table the watched rows that a write to it can affect."""

from __future__ import annotations

import re
from collections import defaultdict
from dataclasses import dataclass, field
from enum import Enum, auto
from functools import cache, cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from django.core.exceptions import FieldDoesNotExist
from django.db import models

from tidegate.errors import ConfigError
from tidegate.live.models import ModelEvents

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence


_BRACES: Final = re.compile(r"\{\w[\w.]*\}")

_watches: Final[list[Watch]] = []


class Hop(NamedTuple):
    """A step from a table's ``column`` to the rows of ``model`` with that value in ``target``."""

    column: str
    model: Any
    target: str
    is_constrained: bool  # by a foreign key in the database


class Source(NamedTuple):
    """Where a watched row's value is stored, and the field that decodes it."""

    hops: tuple[Hop, ...]
    column: str
    field: Any = None


class Role(Enum):
    """What a table's rows are to a watched row."""

    OWN = auto()
    PART = auto()  # the table of a parent class or a subclass
    PATH = auto()  # a row that a channel field leads through
    RELATION = auto()  # a row of a many-to-many relation


class Link(NamedTuple):
    """The way from a watched model to a table.

    Attributes:
        columns: the table's columns that choose a channel.
        fields: the channel fields that lead through the table.
    """

    watch: Watch
    role: Role
    hops: tuple[Hop, ...]
    columns: frozenset[str] = frozenset()
    fields: frozenset[str] = frozenset()


@dataclass
class Table:
    """A table whose writes can cause events.

    Attributes:
        cascades: foreign keys to it whose ``on_delete`` the database performs.
    """

    model: Any
    links: list[Link] = field(default_factory=list)
    cascades: list[Any] = field(default_factory=list)


class Watch:
    """One use of `broadcasts`, for a model that is not abstract.

    Attributes:
        declared: the decorated class, which may be a proxy.
        model: its concrete model.

    Raises:
        ConfigError: a template is malformed, or a field is unknown.
    """

    def __init__(
        self,
        declared: Any,
        channel: Any,
        *,
        fields: Sequence[str],
        name: str | None,
        ignore: Sequence[str],
        bulk: bool,
    ) -> None:
        self.declared, self.model, self.bulk = declared, declared._meta.concrete_model, bulk
        meta = self.model._meta
        self._ignore = set(ignore)
        relations = {one.name for one in meta.many_to_many}
        columns = [name for one in meta.concrete_fields for name in (one.name, one.attname)]
        while meta.pk in meta.parents.values():
            meta = meta.pk.target_field.model._meta  # send "id", not "place_ptr_id"
        self.events = ModelEvents(
            declared.__name__,
            _use_dots(channel),
            keys=[one.attname for one in meta.pk_fields],
            fields=fields,
            columns=dict.fromkeys([*columns, "pk"]),
            name=name,
            ignore=[one for one in ignore if one not in relations],
        )
        # An ignored column that chooses the channel, under any of its names, would hide a move.
        for path in *self.events.keys, *self.events.channel_fields:
            first = _get_field(self.model, path.partition(".")[0], path)
            if self._ignore & {first.name, first.attname}:
                raise ConfigError(
                    f"{declared.__name__} cannot ignore {first.name!r}, because it identifies the "
                    "row or chooses its channel. Remove it from ignore."
                )

    @cached_property
    def ignored(self) -> set[tuple[str, str]]:
        """The table and name of each ignored column."""
        return {
            (one.model._meta.db_table, one.column)
            for one in self.model._meta.concrete_fields
            if self._ignore & {one.name, one.attname}
        }

    @cached_property
    def sources(self) -> dict[str, Source]:
        """The source of each value that events need. Related models must have been loaded."""
        names = [*self.events.channel_fields, *self.events.sent]
        if self.model._meta.is_composite_pk and "pk" in names:  # a tuple, not a column
            names = [*self.events.keys, *(name for name in names if name != "pk")]
        return {name: _find_source(self.model, name) for name in names}

    def list_links(self) -> Iterator[Link]:
        """Yield the ways to all tables that hold this model's rows, channels and relations."""
        columns: defaultdict[tuple[Hop, ...], set[str]] = defaultdict(set)
        fields: defaultdict[tuple[Hop, ...], set[str]] = defaultdict(set)
        for name in self.events.channel_fields:
            hops, last, _ = self.sources.get(name) or Source((), "")
            for depth, column in enumerate([*(hop.column for hop in hops), last]):
                columns[hops[:depth]].add(column)
                fields[hops[:depth]].add(name)
        family = [self.model, *self.model._meta.all_parents, *_list_subclasses(self.model)]
        for member in dict.fromkeys(one._meta.concrete_model for one in family):
            hops = find_route(self.model, member)
            yield Link(
                self, Role.PART if hops else Role.OWN, hops, frozenset(columns.get(hops, ()))
            )
            has_relations = self.bulk and not member._meta.swapped
            for relation in member._meta.local_many_to_many if has_relations else ():
                if (
                    isinstance(relation, models.ManyToManyField)
                    and relation.name not in self._ignore
                ):
                    key = relation.remote_field.through._meta.get_field(relation.m2m_field_name())
                    to_owner = find_route(self.model, key.target_field.model)
                    yield Link(self, Role.RELATION, (*to_owner, _go_back(key)))
        for hops, names in columns.items():
            if hops:
                choosing = frozenset({*names, hops[-1].target})
                yield Link(self, Role.PATH, hops, choosing, frozenset(fields[hops]))


def add_watch(watch: Watch) -> None:
    """Start to publish the writes that affect a model."""
    _watches.append(watch)
    index_tables.cache_clear()


def list_watches() -> list[Watch]:
    """Return the watches, in the order of their declaration."""
    return list(_watches)


@cache
def index_tables() -> dict[str, Table]:
    """Return the tables that matter by name, which a migration's historical models share.

    Raises:
        ConfigError: a channel's path is invalid.
    """
    tables: dict[str, Table] = {}
    for watch in _watches:
        for link in watch.list_links():
            model = link.hops[-1].model if link.hops else watch.model
            tables.setdefault(model._meta.db_table, Table(model)).links.append(link)
    for table in (pending := list(tables.values())):
        for key in table.model._meta.local_concrete_fields:
            if action := read_database_action(key):
                if action != "CASCADE" and not table.links:
                    continue
                parent = key.target_field.model
                if parent._meta.db_table not in tables:
                    pending.append(tables.setdefault(parent._meta.db_table, Table(parent)))
                tables[parent._meta.db_table].cascades.append(key)
    return tables


def read_database_action(key: Any) -> str | None:
    """Return the ``ON DELETE`` action of Django 6.1's ``DB_CASCADE`` and its like."""
    return getattr(getattr(key.remote_field, "on_delete", None), "operation", None)


def _use_dots(channel: Any) -> Any:
    if isinstance(channel, str):
        return _BRACES.sub(lambda found: found[0].replace("__", "."), channel)
    return [_use_dots(one) for one in channel] if isinstance(channel, list | tuple) else channel


def _find_source(model: Any, path: str) -> Source:
    *relations, last = path.split(".")
    hops: list[Hop] = []
    stored = model  # the model whose table the hops have reached
    for name in relations:
        key = _get_field(model, name, path)
        if not isinstance(key, models.ForeignKey):
            raise ConfigError(
                f"The channel field {path!r} leads through {model.__name__}.{name}, which is not "
                "a ForeignKey or a OneToOneField. A row can follow only those to its channel."
            )
        if isinstance(key.related_model, str):
            raise ConfigError(
                f"The channel field {path!r} leads to {key.related_model!r}, which is not loaded. "
                "Add its app to INSTALLED_APPS."
            )
        hops += [*find_route(stored, key.model), _go_forward(key)]
        model, stored = key.related_model._meta.concrete_model, key.target_field.model
    found = _get_field(model, last, path)
    inherited, column = list(find_route(stored, found.model)), found.column
    while inherited and inherited[-1].target == column:  # a child repeats its parent's key
        column = inherited.pop().column
    return Source((*hops, *inherited), column, found)


def _get_field(model: Any, name: str, path: str) -> Any:
    if path == "pk":
        return model._meta.pk
    try:
        found = model._meta.pk if name == "pk" else model._meta.get_field(name)
    except FieldDoesNotExist:
        found = None
    if found not in model._meta.concrete_fields:
        names = ", ".join(one.name for one in model._meta.concrete_fields)
        raise ConfigError(
            f"{model.__name__} has no column {name!r}, which the channel field {path!r} needs. "
            f"Use one of {names}."
        )
    return found


def find_route(start: Any, end: Any) -> tuple[Hop, ...]:
    """Return the hops between two concrete models, of which one inherits from the other."""
    if issubclass(start, end):
        return tuple(_go_forward(step.join_field) for step in start._meta.get_path_to_parent(end))
    return tuple(_go_back(step.join_field) for step in end._meta.get_path_to_parent(start)[::-1])


def _go_forward(key: Any) -> Hop:
    return Hop(key.column, key.target_field.model, key.target_field.column, key.db_constraint)


def _go_back(key: Any) -> Hop:
    return Hop(key.target_field.column, key.model, key.column, key.db_constraint)


def _list_subclasses(model: Any) -> Iterator[Any]:
    for subclass in model.__subclasses__():
        if not subclass._meta.abstract:
            yield subclass
        yield from _list_subclasses(subclass)
