"""Describes the models around a query to `capture.unwatched`."""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.orm import MANYTOONE
from sqlalchemy.sql import visitors

from tidegate.capture.reads import strip_schema
from tidegate.capture.sqlalchemy import internals
from tidegate.capture.sqlalchemy.graph import find_graph
from tidegate.capture.unwatched import Model, Parent

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import Mapper

    from tidegate.capture.sqlalchemy.graph import Graph


_UNWATCHED: Final = "tidegate.unwatched"
_ACCESS_TABLE: Final = re.compile(r"sessions|(?:\w+_)?permissions?")


def allow_unwatched(metadata: sa.MetaData, tables: set[str]) -> None:
    """Never report these tables for the application that has this metadata."""
    metadata.info.setdefault(_UNWATCHED, set()).update(tables)


def find_models(connection: sa.Connection, context: Any) -> SqlalchemyModels:
    """Return the models of the application that runs a query. A process may have several."""
    used = set()
    for element in visitors.iterate(getattr(context.compiled, "statement", None)):
        source = element.table if isinstance(element, sa.Column) else element
        if isinstance(source, sa.Table):
            used.add(source.metadata)
    registries = list(internals.list_registries())
    chosen = [registry for registry in registries if _list_metadata(registry.mappers) & used]
    if not chosen:  # raw SQL and reflected tables lead to no model, so the database decides
        chosen = [
            registry for registry in registries if _is_watched_on(connection, registry.mappers)
        ]
    mappers = (mapper for registry in chosen or registries for mapper in registry.mappers)
    return SqlalchemyModels(frozenset(mappers))


@dataclass(frozen=True)
class SqlalchemyModels:
    """The mapped classes of some registries."""

    mappers: frozenset[Mapper[Any]]

    def map_tables(self) -> dict[str, Model]:
        """Return the model to watch for each table."""
        ordered = sorted(self.mappers, key=lambda mapper: mapper.class_.__name__)
        described = {mapper: _describe(mapper) for mapper in ordered}
        tables = {}
        for mapper, model in described.items():
            if isinstance(mapper.local_table, sa.Table) and not mapper.single:
                tables[strip_schema(mapper.local_table.name)] = model
            if not mapper.configured:
                continue  # reading `relationships` would configure it, which can fail permanently
            for relation in mapper.relationships:
                if isinstance(relation.secondary, sa.Table):
                    tables.setdefault(strip_schema(relation.secondary.name), model)
                elif relation.direction is MANYTOONE and relation.mapper in described:
                    is_optional = any(column.nullable for column in relation.local_columns)
                    model.parents[relation.key] = Parent(described[relation.mapper], is_optional)
        for graph in _list_graphs(self.mappers):
            for declaration in graph.watches:
                if declaration.mapper in described:
                    described[declaration.mapper].templates += declaration.events.templates
        return tables

    def list_covered(self) -> set[str]:
        """Return the tables that are watched or exempt."""
        tables = (
            table for graph in _list_graphs(self.mappers) for table in graph.get_tables().values()
        )
        watched = {strip_schema(table.name) for table in tables if table.is_watched}
        return watched | self.list_exempt()

    def list_exempt(self) -> set[str]:
        """Return the tables that control access, or that the user has listed."""
        covered: set[str] = set()
        for metadata in _list_metadata(self.mappers):
            covered.update(metadata.info.get(_UNWATCHED, ()))
            covered.update(filter(_ACCESS_TABLE.fullmatch, map(strip_schema, metadata.tables)))
        return covered

    def format_watch(self, model: Model, template: str) -> str:
        """Return the call of `Live.watch`."""
        return f'live.watch({model.label}, "{template}")'

    def format_follow(self, prefix: str, fields: list[str]) -> str:
        """Return the name to add to the result of the channels function."""
        arguments = ", ".join([f'"{prefix}"', *(name.lstrip("@").upper() for name in fields)])
        channel = f"channel_name({arguments})" if fields else arguments
        return f"add {channel} to the list that your live.channels function returns"


def _list_metadata(mappers: Iterable[Mapper[Any]]) -> set[sa.MetaData]:
    return {
        table.metadata
        for mapper in mappers
        for table in mapper.tables
        if isinstance(table, sa.Table)
    }


def _list_graphs(mappers: Iterable[Mapper[Any]]) -> set[Graph]:
    return {graph for mapper in mappers for table in mapper.tables if (graph := find_graph(table))}


def _is_watched_on(connection: sa.Connection, mappers: Iterable[Mapper[Any]]) -> bool:
    watches = (watch for graph in _list_graphs(mappers) for watch in graph.watches)
    return any(outbox.is_reached_by(connection) for watch in watches for outbox in watch.outboxes)


def _describe(mapper: Mapper[Any]) -> Model:
    columns = {name: _follow_keys(column) for name, column in mapper.columns.items()}
    nullable = {
        name for name, column in mapper.columns.items() if getattr(column, "nullable", False)
    }
    return Model(mapper.class_.__name__, columns, _follow_keys(mapper.primary_key[0]), nullable)


def _follow_keys(column: Any) -> object:
    seen = set()  # keys can form a cycle
    with suppress(sa.exc.NoReferenceError):
        while column.foreign_keys and column not in seen:
            seen.add(column)
            column = min(column.foreign_keys, key=lambda key: key.target_fullname).column
    return column
