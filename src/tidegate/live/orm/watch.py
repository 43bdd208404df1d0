"""A watched model, and the SQL that reads its rows' channels and fields."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.sql import visitors

from tidegate.errors import ConfigError
from tidegate.live.orm.keys import Columns, find_python_type, list_columns

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from sqlalchemy.orm import Mapper, RelationshipProperty

    from tidegate.live.models import ModelEvents
    from tidegate.live.outbox import Outbox


@dataclass(eq=False)
class Watch:
    """The arguments of `Live.watch`."""

    mapper: Mapper[Any]
    events: ModelEvents
    bulk: bool
    # Several if an application factory repeats the call. The connection decides between them.
    outboxes: list[Outbox] = field(default_factory=list)
    warned: bool = False  # about raw SQL

    def find_outbox(self, connection: sa.Connection) -> Outbox:
        """Return the outbox in the connection's database, or else the first."""
        reached = (one for one in self.outboxes if one.is_reached_by(connection))
        return next(reached, self.outboxes[0])


class Parent(NamedTuple):
    """A table on the path of a channel field, such as ``boards`` in ``{board.team_id}``."""

    table: sa.Table
    key: Columns
    columns: frozenset[sa.Column[Any]]
    """Those that the path reads. A change to any other cannot move a child."""
    aliased_key: list[Any]
    find_children: Callable[[Any], sa.ColumnElement[bool]]
    """Turns a condition on ``aliased_key`` into one on the watched rows."""


class _Hop(NamedTuple):
    relation: RelationshipProperty[Any]
    target: Any  # an alias of the related class
    condition: Any


class Reader:
    """Selects the stored values that a watch needs. Creating it configures the mappers.

    Attributes:
        key: the primary key's columns.
        moving: the columns whose change can move a row to another channel.
        sent: the columns that an event's data depends on.
        parents: the other tables that the channels depend on.
        foreign_keys: for each path in a template, the row's own columns where it starts.
        names: what `select` returns: `ModelEvents.needed`, which starts with the key, and then
            the foreign keys.
        sees_parents: for each path, the condition that the snapshot hides no row on it.

    Raises:
        ConfigError: a template's path is invalid.
    """

    def __init__(self, watch: Watch, mapper: Mapper[Any]) -> None:
        self.watch, self.events, self.mapper = watch, watch.events, mapper
        self.key: Columns = tuple(mapper.primary_key)  # type: ignore[arg-type]
        self.key_types = [find_python_type(column) for column in self.key]
        self.parents: list[Parent] = []
        self.moving = set(self.key)
        self.foreign_keys: dict[str, set[sa.Column[Any]]] = {}
        self._values: dict[Any, Any] = {}
        self.sees_parents: list[sa.ColumnElement[bool]] = []
        self._locking_paths: dict[str, Any] = {}
        for name in self.events.needed:
            value = self._resolve_path(name) if "." in name else mapper.columns[name]
            self._values[name] = _read_leniently(value)
            if name in self.events.channel_fields and "." not in name:
                self.moving |= list_columns(value)
        for columns in self.foreign_keys.values():
            self.moving |= columns
            self._values |= {column: _read_leniently(column) for column in columns}
        self.names = [*self._values]
        self._criteria = []
        if mapper.single and mapper.polymorphic_on is not None:
            kinds = [one.polymorphic_identity for one in mapper.self_and_descendants]
            self._criteria = [mapper.polymorphic_on.in_(kinds)]
            self.moving |= list_columns(mapper.polymorphic_on)
        self.sent = list_columns(*(mapper.columns[name] for name in self.events.sent))
        self.ignored = list_columns(*(mapper.columns[name] for name in self.events.ignored))
        self._query = self._build_query(self._values.values())

    def select(
        self, compared: Iterable[sa.Column[Any]] = (), *, lock_parents: bool = False
    ) -> sa.Select[Any]:
        """Return a query for `names`, and more columns. Any locks on the parents are shared."""
        if not compared and not lock_parents:
            return self._query
        values = self._values | self._locking_paths if lock_parents else self._values
        return self._build_query([*values.values(), *map(_read_leniently, compared)])

    def list_locked_tables(self, written: sa.Table, *, may_move: bool) -> list[sa.Table]:
        """Return the tables to lock before a write, base class first, as a flush writes them.

        With joined inheritance, another transaction can move a row through a table other than the
        written one. That matters if this write may move or delete the row too.
        """
        columns = self.moving - {*self.key} if may_move else ()
        wanted = {written, *(column.table for column in columns)}
        inherited = [one.local_table for one in self.mapper.iterate_to_root()]
        tables: list[Any] = [*dict.fromkeys([*reversed(inherited), written])]
        return [table for table in tables if table in wanted and table in self.mapper.tables]

    def _build_query(self, values: Iterable[Any]) -> sa.Select[Any]:
        labelled = [value.label(f"v{index}") for index, value in enumerate(values)]
        query = sa.select(*labelled).select_from(self.mapper.persist_selectable)
        return query.where(*self._criteria)

    def _resolve_path(self, path: str) -> Any:
        """Return a correlated subquery. Unlike a join, it never locks the parents."""
        *names, last = path.split(".")
        mapper = self.mapper
        source: Any = mapper.class_
        hops: list[_Hop] = []
        for name in names:
            relation = mapper.relationships.get(name)
            if relation is None or relation.direction is not orm.MANYTOONE:
                raise _explain_relation(mapper, name, path)
            target = orm.aliased(relation.mapper, flat=True)
            joined = orm.join(source, target, getattr(source, name).of_type(target))
            hops.append(_Hop(relation, target, joined.onclause))
            mapper, source = relation.mapper, target
        if last not in mapper.columns:
            raise _explain_column(mapper, last, path)
        used = [*(hop.relation.primaryjoin for hop in hops), mapper.columns[last]]
        self.foreign_keys[path] = list_columns(*hops[0].relation.local_columns)
        for depth in range(len(hops)):
            self._add_parents(hops[: depth + 1], list_columns(*used[depth : depth + 2]))
        query = _join(sa.select(getattr(source, last)), hops).where(hops[0].condition)
        query = query.correlate_except(*(hop.target for hop in hops))
        self.sees_parents.append(~_hides_parent(hops))
        locking = query.with_for_update(read=True)
        self._locking_paths[path] = _read_leniently(locking.scalar_subquery())
        return query.scalar_subquery()

    def _add_parents(self, hops: list[_Hop], columns: set[sa.Column[Any]]) -> None:
        first, last = hops[0], hops[-1]
        local, remote = zip(*first.relation.local_remote_pairs or (), strict=True)
        remotes = _join(sa.select(*_adapt(first.target, remote)), hops).correlate(None)

        def find_children(condition: Any) -> sa.ColumnElement[bool]:
            return sa.tuple_(*local).in_(remotes.where(condition))

        mapper = last.relation.mapper
        aliased_key = _adapt(last.target, mapper.primary_key)
        for table, key in list_tables(mapper):
            own = frozenset(column for column in columns if column.table is table)
            self.parents.append(Parent(table, key, own, aliased_key, find_children))


def list_tables(mapper: Mapper[Any]) -> Iterator[tuple[sa.Table, Columns]]:
    """Yield a mapper's tables, each with its columns that equal the mapper's primary key."""
    equal = [{column} for column in mapper.primary_key]
    joins = [one.inherit_condition for one in reversed([*mapper.iterate_to_root()])]
    joins.append(getattr(mapper.local_table, "onclause", None))  # a class mapped to a join
    for join in (one for one in joins if one is not None):
        for element in visitors.iterate(join):
            if isinstance(element, sa.BinaryExpression):
                pair = list_columns(element)
                equal = [group | pair if group & pair else group for group in equal]
    for table in mapper.tables:
        key = [next((one for one in group if one.table is table), None) for group in equal]
        if isinstance(table, sa.Table) and not any(column is None for column in key):
            yield table, tuple(key)  # type: ignore[arg-type]


def follow_path(mapper: Mapper[Any], path: str) -> tuple[list[Mapper[Any]], Any]:
    """Return the mappers on a path and its last column, as far as their classes are defined.

    This does not configure the mappers, which would fail permanently while a class is missing.

    Raises:
        ConfigError: the path is invalid, whatever is defined later.
    """
    *names, last = path.split(".")
    mappers = [mapper]
    for name in names:
        try:
            relation = mapper.get_property(name, _configure_mappers=False)
        except sa.exc.InvalidRequestError:
            if mapper.configured or not _may_have_backref(mapper, name):
                raise _explain_relation(mapper, name, path) from None
            return mappers, None
        if not isinstance(relation, orm.RelationshipProperty):
            raise _explain_relation(mapper, name, path)
        if (target := _find_target(relation)) is None:
            return mappers, None
        if _refers_to(target, mapper) and not _refers_to(mapper, target):
            raise _explain_relation(mapper, name, path)
        mappers.append(mapper := target)
    if last not in mapper.columns:
        raise _explain_column(mapper, last, path)
    return mappers, mapper.columns[last]


def _find_target(relation: RelationshipProperty[Any]) -> Mapper[Any] | None:
    argument = relation.argument
    found = [
        one
        for one in relation.parent.registry.mappers
        if argument is one or argument is one.class_ or argument == one.class_.__name__
    ]
    return found[0] if len(found) == 1 else None


def _may_have_backref(mapper: Mapper[Any], name: str) -> bool:
    properties = (one for other in mapper.registry.mappers for one in other._props.values())
    return any(name in sa.util.to_list(getattr(one, "backref", None), []) for one in properties)


def _refers_to(mapper: Mapper[Any], other: Mapper[Any]) -> bool:
    names = {table.name for table in other.tables}
    keys = (key for table in mapper.tables for key in table.foreign_keys)
    return any(key.target_fullname.split(".")[-2:][0] in names for key in keys)


def _explain_relation(mapper: Mapper[Any], name: str, path: str) -> ConfigError:
    return ConfigError(
        f"In the channel template's {{{path}}}, {mapper.class_.__name__}.{name} is not a "
        "many-to-one relationship. Name a relationship() whose foreign key is in that model. For "
        "a backref, call watch after the class that declares it."
    )


def _explain_column(mapper: Mapper[Any], name: str, path: str) -> ConfigError:
    return ConfigError(
        f"In the channel template's {{{path}}}, {mapper.class_.__name__} has no column {name!r}. "
        f"Use one of {', '.join(mapper.columns.keys())}."
    )


def _join(query: sa.Select[Any], hops: list[_Hop]) -> sa.Select[Any]:
    query = query.select_from(hops[0].target)
    for hop in hops[1:]:
        query = query.join(hop.target, hop.condition)
    return query


def _hides_parent(hops: list[_Hop], source: Any = None) -> sa.ColumnElement[bool]:
    """Return the condition that a row on a path must exist, but that the query does not see it.

    Only a foreign key constraint proves that. A relationship may also find nothing because of its
    other criteria, or because it refers to a row that was deleted.
    """
    hop, *later = hops
    conditions: list[sa.ColumnElement[bool]] = []
    joined: Any = hop.relation.local_remote_pairs or ()
    if pairs := [(a, b) for a, b in joined if isinstance(a, sa.Column) and a.references(b)]:
        keys, referred = zip(*pairs, strict=True)
        keys = keys if source is None else tuple(_adapt(source, keys))
        table = referred[0].table.alias()
        equal = [table.corresponding_column(r) == k for r, k in zip(referred, keys, strict=True)]
        exists = sa.exists().select_from(table).where(*equal).correlate_except(table)
        conditions.append(sa.and_(*(key.is_not(None) for key in keys), ~exists))
    if later:
        parent = sa.exists().select_from(hop.target).correlate_except(hop.target)
        conditions.append(parent.where(hop.condition, _hides_parent(later, hop.target)))
    return sa.or_(sa.false(), *conditions)


def _adapt(alias: Any, columns: Iterable[Any]) -> list[Any]:
    return [sa.inspect(alias).selectable.corresponding_column(column) for column in columns]


class _Unreadable:
    """A stored value that its column's type rejects. It can be in a channel name, but not JSON."""

    def __init__(self, stored: object) -> None:
        self._text = str(stored)

    def __str__(self) -> str:
        return self._text


class _Lenient(sa.TypeDecorator[Any]):
    """Keeps a value such as a retired enum member from failing the application's write."""

    impl = sa.types.NullType
    cache_ok = True

    def __init__(self, inner: sa.types.TypeEngine[Any]) -> None:
        self.impl = self.inner = inner  # type: ignore[assignment]

    def result_processor(self, dialect: sa.Dialect, coltype: Any) -> Any:
        process = self.inner.dialect_impl(dialect).result_processor(dialect, coltype)

        def read(stored: object) -> object:
            try:
                return process(stored)  # type: ignore[misc]
            except Exception:  # noqa: BLE001 - a custom type may raise anything
                return _Unreadable(stored)

        return process and read


def _read_leniently(value: Any) -> Any:
    return sa.type_coerce(value, _Lenient(value.type))
