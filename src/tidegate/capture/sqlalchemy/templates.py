"""Checks a channel template's paths when it is declared, before all classes may exist."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import sqlalchemy as sa
from sqlalchemy import orm

from tidegate.capture.sqlalchemy import internals
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from sqlalchemy.orm import Mapper, RelationshipProperty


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
