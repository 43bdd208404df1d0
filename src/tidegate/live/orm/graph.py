"""For each table, the watched rows that a write to it can affect."""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakSet

import sqlalchemy as sa
from sqlalchemy.orm import Mapper, RelationshipProperty

from tidegate.live.orm.watch import Parent, Reader, Watch, list_tables

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Set

    from tidegate.live.orm.keys import Columns


_GRAPH: Final = "tidegate.graph"
_WRITING_ACTIONS: Final = ("CASCADE", "SET NULL", "SET DEFAULT")

watches_by_table: Final[defaultdict[str, WeakSet[Watch]]] = defaultdict(WeakSet)
"""By the table's name in lower case, for statements that give nothing else."""

_configurations = 0  # grows when a mapper is defined or configured, which outdates all graphs


class Link(NamedTuple):
    """The columns of a many-to-many table that refer to a watched row."""

    reader: Reader
    columns: Columns
    referred: Columns
    selectable: sa.FromClause
    """The tables that have ``referred`` and the row's key."""


class Cascade(NamedTuple):
    """A foreign key through which the database writes the rows of another table."""

    child: Plan
    columns: Columns
    referred: Columns
    on_delete: str | None
    on_update: str | None


@dataclass(eq=False)
class Plan:
    """What depends on one table.

    Attributes:
        owners: the watches whose rows are in it, each with its key in this table.
        links: the watches for which it is a many-to-many table.
        children: the watches whose channels have a path through it.
        cascades: the tables with a plan that the database writes along with it.
    """

    table: sa.Table
    owners: list[tuple[Reader, Columns]] = field(default_factory=list)
    links: list[Link] = field(default_factory=list)
    children: list[tuple[Reader, Parent]] = field(default_factory=list)
    cascades: list[Cascade] = field(default_factory=list)

    @cached_property
    def key(self) -> Columns:
        """The columns that identify a row."""
        mapped = [key for _, key in self.owners] + [parent.key for _, parent in self.children]
        linking = tuple(column for column in self.table.c if column.foreign_keys)
        return tuple(self.table.primary_key) or next(iter(mapped), linking or (*self.table.c,))

    @cached_property
    def columns(self) -> Columns:
        """The key, and the other columns that lead from a row to what depends on it."""
        groups = [
            self.key,
            *(key for _, key in self.owners),
            *(link.columns for link in self.links),
            *(parent.key for _, parent in self.children),
            *(cascade.referred for cascade in self.cascades),
        ]
        return tuple(dict.fromkeys(column for group in groups for column in group))

    @cached_property
    def moving(self) -> frozenset[sa.Column[Any]]:
        """The columns whose change needs a read before the statement."""
        return frozenset(self.columns).union(
            *(reader.moving for reader, _ in self.owners),
            *(parent.columns for _, parent in self.children),
        )

    @cached_property
    def readers(self) -> list[Reader]:
        """All that a write can affect, also through cascades."""
        found = [reader for plan in self.walk() for reader in _list_own_readers(plan)]
        return list(dict.fromkeys(found))

    def list_read_columns(self) -> set[sa.Column[Any]]:
        """Return the columns, of any table, that observing a write to this one may read."""
        groups = [self.columns, *((*one.columns, *one.referred) for one in self.cascades)]
        for reader in _list_own_readers(self):
            groups += [(*reader.moving, *reader.sent)]
            groups += [(*parent.key, *parent.columns) for parent in reader.parents]
        return {column for group in groups for column in group}

    def walk(self) -> list[Plan]:
        """Return this plan and those that its cascades reach."""
        plans = [self]
        for plan in plans:
            plans += dict.fromkeys(one.child for one in plan.cascades if one.child not in plans)
        return plans

    def is_affected_by(self, assigned: Set[sa.Column[Any]]) -> bool:
        """Return whether an update of these columns can cause an event."""
        return bool(
            self.links
            or assigned & self.moving
            or any(assigned - reader.ignored for reader, _ in self.owners)
        )


class Graph:
    """The watches of one ``MetaData``, and the plans of its tables. It lives as long as that."""

    def __init__(self) -> None:
        self.watches: list[Watch] = []
        self._plans: dict[sa.Table, Plan] = {}
        self._version: tuple[int, int] | None = None  # of `_plans`

    def get_plans(self) -> dict[sa.Table, Plan]:
        """Return the plans, after building them if the models or watches have changed."""
        if self._version != (_configurations, len(self.watches)):
            registries = {watch.mapper.registry for watch in self.watches}
            # Core statements work without a related class, but configuring fails permanently.
            is_complete = not any(map(_lacks_classes, registries))
            for one in registries if is_complete else ():
                one.configure(cascade=True)
            version = _configurations, len(self.watches)
            self._plans = _build_plans(self.watches, use_relations=is_complete)
            self._version = version
            for table in self._plans:  # a path may lead to the tables of another metadata
                other = table.metadata.info.setdefault(_GRAPH, self)
                other.watches += [one for one in self.watches if one not in other.watches]
        return self._plans


def add_watch(new: Watch) -> Watch:
    """Register a watch, and return it or the equal one that was registered before."""
    if not sa.event.contains(Mapper, "after_configured", _count_configuration):
        sa.event.listen(Mapper, "after_configured", _count_configuration)
        sa.event.listen(Mapper, "after_mapper_constructed", _count_configuration)
    graph = new.mapper.tables[0].metadata.info.setdefault(_GRAPH, Graph())  # type: ignore[attr-defined]
    for watch in graph.watches:
        if _describe(watch) == _describe(new):
            return watch  # type: ignore[no-any-return]
    graph.watches.append(new)
    for mapper in new.mapper.self_and_descendants:
        for table in mapper.tables if new.bulk else ():
            watches_by_table[table.name.lower()].add(new)
    return new


def find_plan(table: Any) -> Plan | None:
    """Return a table's plan, or ``None`` if no watched row depends on it."""
    if not isinstance(table, sa.Table) or (graph := table.metadata.info.get(_GRAPH)) is None:
        return None
    plan: Plan | None = graph.get_plans().get(table)
    return plan


def parse_action(action: str | None) -> str | None:
    """Return an ``ON DELETE`` or ``ON UPDATE`` action in upper case if it writes the child."""
    return next((one for one in _WRITING_ACTIONS if (action or "").upper().startswith(one)), None)


def _count_configuration(*_: object) -> None:
    global _configurations  # noqa: PLW0603
    _configurations += 1


def _lacks_classes(registry: Any) -> bool:
    """Return whether a relationship names a class that is not imported yet."""
    return any(
        isinstance(one, RelationshipProperty)
        and isinstance(one.argument, str)
        and one.argument.isidentifier()
        and one.argument not in registry._class_registry
        for mapper in registry.mappers
        if not mapper.configured
        for one in mapper._props.values()
    )


def _describe(watch: Watch) -> object:
    events = watch.events
    texts = [template.text for template in events.templates]
    return watch.mapper, watch.bulk, texts, events.name, events.sent, events.ignored


def _build_plans(watches: Iterable[Watch], *, use_relations: bool) -> dict[sa.Table, Plan]:
    plans: dict[sa.Table, Plan] = {}

    def get_plan(table: sa.Table) -> Plan:
        return plans.setdefault(table, Plan(table))

    if not use_relations:
        watches = [one for one in watches if not any("." in name for name in one.events.needed)]
    for reader in _build_readers(watches):
        mappers = [one for one in reader.mapper.self_and_descendants if _shares_rows(one, reader)]
        for table, key in dict(pair for one in mappers for pair in list_tables(one)).items():
            get_plan(table).owners.append((reader, key))
        for parent in reader.parents:
            get_plan(parent.table).children.append((reader, parent))
        for table, link in (
            _list_links(reader, mappers) if reader.watch.bulk and use_relations else ()
        ):
            get_plan(table).links.append(link)
    pending = [plan for plan in plans.values() if any(map(_sees_bulk, _list_own_readers(plan)))]
    for child in pending:
        for constraint in child.table.foreign_key_constraints:
            if cascade := _build_cascade(child, constraint):
                parent_plan = get_plan(cascade.referred[0].table)
                parent_plan.cascades.append(cascade)
                if parent_plan not in pending:
                    pending.append(parent_plan)
    return plans


def _build_readers(watches: Iterable[Watch]) -> Iterator[Reader]:
    for watch in watches:
        for mapper in watch.mapper.self_and_descendants:
            # A concrete subclass has rows, keys and columns of its own.
            names = {
                name for name in (*watch.events.needed, *watch.events.ignored) if "." not in name
            }
            if mapper is watch.mapper or (mapper.concrete and names <= {*mapper.columns.keys()}):
                yield Reader(watch, mapper)


def _shares_rows(mapper: Mapper[Any], reader: Reader) -> bool:
    return next(m for m in mapper.iterate_to_root() if m is reader.mapper or m.concrete) is (
        reader.mapper
    )


def _list_own_readers(plan: Plan) -> list[Reader]:
    direct = [reader for reader, _ in (*plan.owners, *plan.children)]
    return direct + [link.reader for link in plan.links]


def _sees_bulk(reader: Reader) -> bool:
    return reader.watch.bulk


def _list_links(reader: Reader, mappers: list[Mapper[Any]]) -> Iterator[tuple[sa.Table, Link]]:
    seen = set()
    for relation in (one for mapper in mappers for one in mapper.relationships):
        if isinstance(relation.secondary, sa.Table) and relation.synchronize_pairs:
            referred, columns = zip(*relation.synchronize_pairs, strict=True)
            if frozenset(columns) not in seen:
                seen.add(frozenset(columns))
                selectable = relation.parent.persist_selectable
                yield relation.secondary, Link(reader, columns, referred, selectable)


def _build_cascade(child: Plan, constraint: sa.ForeignKeyConstraint) -> Cascade | None:
    on_delete, on_update = parse_action(constraint.ondelete), parse_action(constraint.onupdate)
    columns = tuple(element.parent for element in constraint.elements)
    # Setting these columns matters only if something reads them.
    read = bool(child.owners or child.links) or any(
        parent.columns.intersection(columns) for _, parent in child.children
    )
    if not (on_delete == "CASCADE" or (read and (on_delete or on_update))):
        return None
    try:
        referred = tuple(element.column for element in constraint.elements)
    except sa.exc.NoReferenceError:  # no statement on this metadata can write that table
        return None
    return Cascade(child, columns, referred, on_delete, on_update)
