"""Translates a mapper's attributes and relationships into the sources and hops of the graph."""

from __future__ import annotations

from collections import deque
from decimal import Decimal
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.sql import operators, visitors

from tidegate.capture.graph import QUALIFIER, Column, Hop, Source
from tidegate.capture.sqlalchemy import internals
from tidegate.capture.sqlalchemy.conditions import split_conjunction
from tidegate.capture.sqlalchemy.templates import explain_column, explain_relation
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from sqlalchemy.orm import Mapper, RelationshipProperty

    from tidegate.capture.graph import Table
    from tidegate.capture.sqlalchemy.database import SqlalchemyDatabase

    _Hops = tuple[Hop, ...]
    _Pairs = Sequence[tuple[Any, Any]]


_TYPE_CODES: Final = {Decimal: 1700, float: 701}
"""PostgreSQL's numeric types, by which SQLAlchemy chooses a conversion. The default is integer."""


class _Side(Enum):
    """The row to which a column in a relationship's join belongs."""

    NEAR = auto()  # the one that has the relationship
    FAR = auto()  # the related one


class _Join(NamedTuple):
    hop: Hop
    near: sa.Table
    far: sa.Table


class Paths:
    """Builds the hops of one graph.

    Args:
        get_table: returns the graph's table for SQLAlchemy's.
    """

    def __init__(self, get_table: Callable[[sa.Table], Table]) -> None:
        self._get_table = get_table

    def build_hop(self, pairs: _Pairs) -> Hop:
        """Return the step along pairs of equal columns, from the first of each to the second."""
        near, far = zip(*pairs, strict=True)
        is_constrained = all(
            isinstance(key, sa.Column)
            and isinstance(referred, sa.Column)
            and key.references(referred)
            for key, referred in pairs
        )
        source, table = (self._get_table(_find_table(*side)) for side in (near, far))  # type: ignore[arg-type]
        columns, target = (tuple(map(build_column, side)) for side in (near, far))
        return Hop(source, columns, table, target, is_constrained)

    def list_routes(self, mappers: Iterable[Mapper[Any]], start: sa.Table) -> dict[sa.Table, _Hops]:
        """Return the hops from one table of some related mappers to each of their tables."""
        edges: dict[tuple[Any, Any], dict[tuple[Any, Any], None]] = {}
        for mapper in mappers:
            for left, right in _list_joined_columns(mapper):
                for near, far in (left, right), (right, left):
                    edges.setdefault((near.table, far.table), {})[near, far] = None
        routes: dict[sa.Table, _Hops] = {start: ()}
        pending = deque([start])
        while pending:
            table = pending.popleft()
            for (near, far), pairs in edges.items():
                if near is table and far not in routes:
                    routes[far] = (*routes[table], self.build_hop([*pairs]))
                    pending.append(far)
        return routes

    def find_source(self, mapper: Mapper[Any], start: sa.Table, path: str) -> Source:
        """Return where an attribute or a path's last attribute is stored.

        Raises:
            ConfigError: the path is invalid.
        """
        *names, last = path.split(".")
        relations = []
        related = mapper
        for name in names:
            relation = related.relationships.get(name)
            if relation is None or relation.direction is not orm.MANYTOONE:
                raise explain_relation(related, name, path)
            relations.append(relation)
            related = relation.mapper
        if last not in related.columns:
            raise explain_column(related, last, path)
        hops: _Hops = ()
        for depth, relation in enumerate(relations):
            if (step := self._split_join(relation)) is None:
                value = _build_subquery(relations[depth:], last)
                return self.locate(mapper, start, value, hops)
            hop, near, far = step
            hops += (*self.list_routes([mapper], start)[near], hop)
            mapper = relation.mapper
            start = far
        return self.locate(mapper, start, mapper.columns[last], hops)

    def locate(self, mapper: Mapper[Any], start: sa.Table, value: Any, hops: _Hops = ()) -> Source:
        """Return the source of a mapper's column or expression, after ``hops`` to ``start``."""
        routes = self.list_routes([mapper], start)
        if isinstance(value, sa.ColumnClause) and len(value.base_columns) == 1:
            (value,) = value.base_columns  # the class may be mapped to a subquery
        tables = [
            table
            for table in routes
            if any(column.table is table for column in list_columns(value))
        ]
        if not tables and isinstance(value, sa.ColumnClause):
            raise ConfigError(
                f"{mapper.class_.__name__}.{value.name} is not in one of the model's tables. "
                "Watch the class that is mapped to its table instead."
            )
        table = tables[0] if tables else start
        implementation = value.type.column_expression(value)
        value = value if implementation is None else implementation
        route = list(routes[table])
        column = build_column(value, table, mapper)
        while route and column in route[-1].target:  # a subclass repeats the key of its base
            hop = route.pop()
            column = hop.columns[hop.target.index(column)]
        return Source((*hops, *route), column, _Decoder(value.type))

    def _split_join(self, relation: RelationshipProperty[Any]) -> _Join | None:
        """Return a relationship as a hop with both its tables, if it is that simple."""
        if relation.entity.is_aliased_class:
            return None
        pairs = []
        guards: dict[_Side, list[Any]] = {_Side.NEAR: [], _Side.FAR: []}  # terms about one row only
        for term in split_conjunction([relation.primaryjoin]):
            if len(sides := _list_sides(term)) == 1:
                guards[sides.pop()].append(term)
            elif (pair := _split_equality(term)) is not None:
                pairs.append(pair)
            else:
                return None
        target = relation.mapper
        if target.single and target.polymorphic_on is not None:  # its table has other classes too
            guards[_Side.FAR].append(target.polymorphic_on.in_(list_identities(target)))
        near = _find_table(*(value for value, _ in pairs), *guards[_Side.NEAR])
        far = _find_table(*(value for _, value in pairs), *guards[_Side.FAR])
        if not pairs or near is None or far is None:
            return None
        near_guards = tuple(map(build_column, guards[_Side.NEAR]))
        far_guards = tuple(map(build_column, guards[_Side.FAR]))
        hop = self.build_hop(pairs)._replace(source_guards=near_guards, guards=far_guards)
        return _Join(hop, near, far)


def build_column(value: Any, table: Any = None, mapper: Mapper[Any] | None = None) -> Column:
    """Return a stored column, or one that is computed from a row of ``table``."""
    value = value.element if isinstance(value, sa.Label) else value
    if isinstance(value, sa.Column):
        return Column.stored(value.name)
    table = _find_table(value) if table is None else table
    own = {column for column in list_columns(value) if column.table is table}
    hierarchy = mapper.tables if mapper else ()
    others = [other for other in hierarchy if other is not table]
    if any(column.table is other for column in list_columns(value) for other in others):
        # It also reads the tables of other classes in the hierarchy.
        joins = [left == right for left, right in _list_joined_columns(mapper)]  # type: ignore[arg-type]
        own |= {column for column in list_columns(*joins) if column.table is table}
        value = sa.select(value).select_from(*others).where(*joins).scalar_subquery()

    def compute(database: SqlalchemyDatabase) -> str:
        def qualify(element: Any, **_: object) -> Any:
            if not (isinstance(element, sa.Column) and _strip(element) in own):
                return None
            name = database.quote(element.name).replace("%%", "%")
            return sa.literal_column(f"{QUALIFIER}.{name}", element.type)

        compiled = visitors.replacement_traverse(value, {}, qualify).compile(
            dialect=database.dialect,
            schema_translate_map=database.schemas or None,
            render_schema_translate=bool(database.schemas),
            compile_kwargs={"literal_binds": True},
        )
        return database.format_from_driver(str(compiled))

    return Column("", frozenset(column.name for column in own), compute)


def list_columns(*expressions: Any) -> set[sa.Column[Any]]:
    """Return the table columns that SQL expressions mention."""
    return {
        _strip(element)
        for expression in expressions
        for element in visitors.iterate(expression)
        if isinstance(element, sa.Column) and isinstance(element.table, sa.Table)
    }


def list_identities(mapper: Mapper[Any]) -> list[Any]:
    """Return the discriminator's values for a class and its subclasses."""
    return [member.polymorphic_identity for member in mapper.self_and_descendants]


def find_python_type(column: Any) -> type | None:
    """Return the type of a column's values, if it declares one."""
    try:
        kind: type = column.type.python_type
    except NotImplementedError:
        return None
    return kind


class _Decoder:
    """Applies a type's conversion to a driver's value."""

    def __init__(self, kind: sa.types.TypeEngine[Any]) -> None:
        self._kind = kind
        self._processors: WeakKeyDictionary[sa.Dialect, dict[int, Any]] = WeakKeyDictionary()

    def __call__(self, database: SqlalchemyDatabase, stored: Any) -> Any:
        dialect = database.dialect
        code = _TYPE_CODES.get(type(stored), 23)
        if code not in (known := self._processors.setdefault(dialect, {})):
            known[code] = self._kind.dialect_impl(dialect).result_processor(dialect, code)
        if type(stored) is int and isinstance(self._kind, sa.Float):
            stored = float(stored)  # SQLite's RETURNING gives 7.0 as 7
        value = stored if known[code] is None else known[code](stored)
        # As text, a Choice or a Country of SQLAlchemy-Utils is its label, which may be translated.
        is_labelled = type(value).__module__.startswith("sqlalchemy_utils.")
        return getattr(value, "code", value) if is_labelled else value


def _strip(element: Any) -> Any:
    """Return a table's column without the ORM's annotations, and anything else unchanged."""
    is_stored = isinstance(element, sa.Column) and isinstance(element.table, sa.Table)
    return internals.strip_annotations(element.table).c[element.key] if is_stored else element


def _find_table(*expressions: Any) -> sa.Table | None:
    """Return the table that expressions read, if there is exactly one."""
    tables = {column.table for column in list_columns(*expressions)}
    return tables.pop() if len(tables) == 1 else None


def _list_sides(expression: Any) -> set[_Side]:
    """Return the rows whose columns a part of a join reads."""
    return {
        _Side.FAR if internals.is_remote(element) else _Side.NEAR
        for element in visitors.iterate(expression)
        if isinstance(element, sa.ColumnClause)
    }


def _split_equality(term: Any) -> tuple[Any, Any] | None:
    """Return the near and the far operand of ``=``, if each reads only its own row."""
    if not _is_equality(term):
        return None
    left = _list_sides(term.left)
    right = _list_sides(term.right)
    if (left, right) == ({_Side.NEAR}, {_Side.FAR}):
        return _strip(term.left), _strip(term.right)
    if (left, right) == ({_Side.FAR}, {_Side.NEAR}):
        return _strip(term.right), _strip(term.left)
    return None


def _is_equality(term: Any) -> bool:
    return isinstance(term, sa.BinaryExpression) and term.operator is operators.eq


def _list_joined_columns(mapper: Mapper[Any]) -> Iterator[tuple[Any, Any]]:
    """Yield the pairs of equal columns that join a mapper's tables."""
    for element in visitors.iterate(mapper.persist_selectable):
        if not isinstance(element, sa.Join):
            continue
        for term in filter(_is_equality, split_conjunction([element.onclause])):
            pair = _strip(term.left), _strip(term.right)
            if all(isinstance(side, sa.Column) and _find_table(side) is not None for side in pair):
                yield pair


def _build_subquery(relations: Sequence[RelationshipProperty[Any]], last: str) -> Any:
    """Return the rest of a path as one expression. Writes to its tables are not followed."""
    source: Any = relations[0].parent.class_
    steps: list[tuple[Any, Any]] = []
    for relation in relations:
        attribute = getattr(source, relation.key)
        if relation.entity.is_aliased_class:
            target = relation.entity.entity
        else:
            attribute = attribute.of_type(target := orm.aliased(relation.mapper, flat=True))
        steps.append((sa.inspect(target).selectable, orm.join(source, target, attribute).onclause))
        source = target
    query = sa.select(getattr(source, last).expression).select_from(*(table for table, _ in steps))
    return query.where(*(condition for _, condition in steps)).scalar_subquery()
