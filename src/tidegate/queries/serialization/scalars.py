"""Keeps the harmless values that a dataclass's annotations reject, such as a ``NULL`` column.

A dataclass's constructor accepts them, and FastAPI sends them. They have no fields to hide.
"""

from __future__ import annotations

import sys
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal import core_schemas
from tidegate.queries.serialization import contents, rows

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate._internal.core_schemas import Node
    from tidegate.queries.models.compiling import Model

_PLAIN: Final = frozenset(
    {
        *("default", "nullable", "union", "none", "str", "bytes", "int", "float", "bool"),
        *("decimal", "uuid", "date", "time", "datetime", "timedelta", "literal", "enum"),
        *("list", "tuple", "set", "frozenset", "dict", "any"),
    }
)
"""The types of the nodes that neither choose fields nor hide a value."""


def spare(model: Model, field: Node) -> Node:
    """Return the schema of a dataclass's field, so that it keeps a harmless value that it rejects.

    Args:
        model: the whole model.
        field: the field's schema, which may already have Tidegate's validators.
    """
    core = sys.modules["pydantic_core"]
    nodes = [_resolve(model, node) for node in core_schemas.walk(field)]
    kinds = {node["type"] for node in nodes}
    is_plain = all(map(_is_plain, nodes)) and not _has_union_of_classes(model)

    def is_harmless(value: Any) -> bool:
        if value is None or not is_plain:
            return value is None
        if type(value) in (list, tuple, set, frozenset, dict):
            items = [*value, *value.values()] if type(value) is dict else value
            return type(value).__name__ in kinds and contents.is_flat(items)
        return type(value) in rows.COLUMN_TYPES or isinstance(value, Enum)

    def validate(value: object, handler: Callable[[object], object]) -> object:
        try:
            return handler(value)
        except core.ValidationError:
            if is_harmless(value):
                return value
            raise

    changed: Node = core.core_schema.no_info_wrap_validator_function(validate, field)
    return changed


def _is_plain(node: Node) -> bool:
    if "serialization" in node:
        return False
    function = node.get("function")
    if function is None:
        return node["type"] in _PLAIN
    if isinstance(function, dict):  # a validator's node, which contains that of its function
        return True
    # The application's validator may be a mask, which a rejected value would skip.
    is_ours = getattr(function, "__module__", "").startswith("tidegate.")
    return is_ours or core_schemas.is_library_code(function)


def _resolve(model: Model, node: Node) -> Node:
    """Follow a reference to an enum, which pydantic defines once for all its fields."""
    enums = _list_enums(model)
    return enums.get(node.get("schema_ref"), node)


@lru_cache(maxsize=1024)
def _list_enums(model: Model) -> dict[object, Node]:
    nodes = core_schemas.walk(dict(model.adapter.core_schema))
    return {node["ref"]: node for node in nodes if node["type"] == "enum" and "ref" in node}


@lru_cache(maxsize=1024)
def _has_union_of_classes(model: Model) -> bool:
    """Return whether a mistyped value could make pydantic send a union's member whole.

    A value that has another type than its field fits no member, unless it is ``None``.
    """
    for union in core_schemas.walk(dict(model.adapter.core_schema)):
        if union["type"] in ("union", "tagged-union"):
            kinds = {_resolve(model, node)["type"] for node in core_schemas.walk(union)}
            if not kinds.isdisjoint(("definition-ref", *core_schemas.WITH_FIELDS)):
                return True
    return False
