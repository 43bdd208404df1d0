"""Checks channel templates when they are declared, before all classes may exist."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Any, Protocol
from uuid import UUID

import sqlalchemy as sa
from sqlalchemy import orm

from tidegate.capture.collisions import refuse_collisions
from tidegate.capture.sqlalchemy import internals
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Iterable

    from sqlalchemy.orm import Mapper, RelationshipProperty

    from tidegate.capture.collisions import Domain
    from tidegate.capture.models import ModelEvents


class _Declared(Protocol):
    """What this module needs of `graph.Declaration`, which depends on it."""

    mapper: Mapper[Any]
    events: ModelEvents


def refuse_shared_channels(declarations: Iterable[_Declared]) -> None:
    """Raise `ConfigError` if the templates can give rows of different owners one channel."""
    templates = []
    for declaration in declarations:
        events = declaration.events
        if not events.allow_shared_channels:
            domains = find_domains(declaration.mapper, events.channel_fields)
            templates += [(template, domains) for template in events.templates]
    refuse_collisions(templates)


def find_domains(mapper: Mapper[Any], paths: Iterable[str]) -> dict[str, Domain]:
    """Return the values that each path can put into a channel's name."""
    return {path: _find_domain(mapper, path) for path in paths}


def list_untyped(mapper: Mapper[Any], paths: Iterable[str]) -> list[str]:
    """Return the paths whose type depends on a class that is not defined yet."""
    untyped = []
    for path in paths:
        with suppress(ConfigError):
            if _awaits_type(follow_path(mapper, path)[1]):
                untyped.append(path)
    return untyped


def _awaits_type(column: Any) -> bool:
    if column is None:
        return True
    return bool(column.foreign_keys) and isinstance(column.type, sa.types.NullType)


def _find_domain(mapper: Mapper[Any], path: str) -> Domain:
    try:
        _, column = follow_path(mapper, path)
    except ConfigError:  # `graph` decides whether the path is valid
        return None
    if _awaits_type(column):
        return int  # as most keys are; the templates are checked again once the type is known
    kind = column.type
    if isinstance(kind, sa.TypeDecorator):
        kind = _find_stored_type(kind)
    if isinstance(kind, sa.Uuid):  # also if its values are strings
        return UUID
    if isinstance(kind, sa.Enum):
        if kind.enum_class is None:
            return frozenset(kind.enums)
        return frozenset(format(member.value) for member in kind.enum_class)
    with suppress(NotImplementedError):
        python_type: type = kind.python_type
        return python_type
    return None


def _find_stored_type(kind: sa.TypeDecorator[Any]) -> sa.types.TypeEngine[Any]:
    """Return a custom type's base on PostgreSQL, where the usual ``GUID`` types choose a UUID."""
    from sqlalchemy.dialects import postgresql  # noqa: PLC0415 - slow to import

    with suppress(Exception):  # it may support only its own database
        return kind.load_dialect_impl(postgresql.dialect())  # type: ignore[no-untyped-call]
    return kind.impl_instance


def follow_path(mapper: Mapper[Any], path: str) -> tuple[list[Mapper[Any]], Any]:
    """Return the mappers on a path and its last column, as far as their classes are defined.

    This does not configure the mappers, which would fail permanently while a class is missing.

    Raises:
        ConfigError: the path is invalid, whatever is defined later.
    """
    *names, last = path.split(".")
    mappers = [mapper]
    for name in names:
        relation = internals.get_property(mapper, name)
        if relation is None and not mapper.configured and _may_have_backref(mapper, name):
            return mappers, None
        if not isinstance(relation, orm.RelationshipProperty) or internals.has_secondary(relation):
            raise explain_relation(mapper, name, path)
        if (target := _find_target(relation)) is None:
            return mappers, None
        if _refers_to(target, mapper) and not _refers_to(mapper, target):  # one-to-many
            raise explain_relation(mapper, name, path)
        mappers.append(mapper := target)
    if last not in mapper.columns:
        raise explain_column(mapper, last, path)
    return mappers, mapper.columns[last]


def _find_target(relation: RelationshipProperty[Any]) -> Mapper[Any] | None:
    if relation.parent.configured:
        return relation.mapper
    argument = relation.argument
    found = [
        mapper
        for mapper in relation.parent.registry.mappers
        if argument is mapper or argument is mapper.class_ or argument == mapper.class_.__name__
    ]
    return found[0] if len(found) == 1 else None


def _may_have_backref(mapper: Mapper[Any], name: str) -> bool:
    properties = (
        attribute
        for other in mapper.registry.mappers
        for attribute in internals.list_properties(other)
    )
    return any(
        name in sa.util.to_list(getattr(attribute, "backref", None), []) for attribute in properties
    )


def _refers_to(mapper: Mapper[Any], other: Mapper[Any]) -> bool:
    names = {table.name for table in other.tables}
    keys = (key for table in mapper.tables for key in table.foreign_keys)
    # A target is "table.column", with or without a schema. Its table may not be defined yet.
    return any(key.target_fullname.split(".")[-2:][0] in names for key in keys)


def explain_relation(mapper: Mapper[Any], name: str, path: str) -> ConfigError:
    """Return the error for a step of a path that does not lead to one row."""
    return ConfigError(
        f"In the channel template's {{{path}}}, {mapper.class_.__name__}.{name} is not a "
        "many-to-one relationship. Name a relationship() whose foreign key is in that model. For "
        "a backref, call watch after the class that declares it."
    )


def explain_column(mapper: Mapper[Any], name: str, path: str) -> ConfigError:
    """Return the error for a path that does not end in a column."""
    return ConfigError(
        f"In the channel template's {{{path}}}, {mapper.class_.__name__} has no column {name!r}. "
        f"Use one of {', '.join(mapper.columns.keys())}."
    )
