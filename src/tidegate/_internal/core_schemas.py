"""Reads pydantic's core schemas, the nested dicts that it compiles a type to."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

type Node = dict[str, Any]

WITH_FIELDS: Final = ("model", "dataclass", "typed-dict")
"""The types of the nodes that choose fields by name. Each has its class under ``cls``."""

VALIDATOR_WRAPPERS: Final = ("function-before", "function-after", "function-wrap")

_DATA_KEYS: Final = ("metadata", "config", "default", "expected", "custom_error_context")
"""A node's keys whose values are no nodes, even if they look like one."""


def inherits(cls: object, module: str, name: str) -> bool:
    """Return whether a class inherits from a library's public class, without importing that."""
    base = getattr(sys.modules.get(module), name, None)
    return isinstance(cls, type) and base in cls.__mro__


def is_pydantic_model(cls: object) -> bool:
    """Return whether a class inherits from pydantic's ``BaseModel``."""
    return inherits(cls, "pydantic.main", "BaseModel")


def is_ninja_schema(cls: object) -> bool:
    """Return whether a class inherits from Django Ninja's ``Schema``."""
    return inherits(cls, "ninja.schema", "Schema")


def is_library_code(code: object) -> bool:
    """Return whether pydantic, SQLModel or Ninja has defined a function, or a partial of one."""
    module = getattr(getattr(code, "func", code), "__module__", "")
    return str(module).partition(".")[0] in ("pydantic", "pydantic_core", "sqlmodel", "ninja")


def get_class_schema(cls: Any) -> Node:
    """Return the schema of a pydantic model."""
    return dict(cls.__pydantic_core_schema__)  # which builds a deferred schema


def walk(part: Any, *, stop_at: tuple[str, ...] = ()) -> Iterator[Node]:
    """Yield each node of a schema, except those with a type in ``stop_at`` and their contents."""
    if type(part) is dict:
        if _is_node(part):
            if part["type"] in stop_at:
                return
            yield part
            part = {key: value for key, value in part.items() if key not in _DATA_KEYS}
        part = list(part.values())
    if type(part) in (list, tuple):
        for inner in part:
            yield from walk(inner, stop_at=stop_at)


def rewrite(part: Any, change: Callable[[Node], Node]) -> Any:
    """Return a copy of a schema in which each node has passed through ``change``, inner first.

    The contents of a ``Json`` field stay as they are. A validator there would convert the parsed
    JSON to Python's types, and a strict tuple would then reject its list.
    """
    if type(part) in (list, tuple):
        return type(part)(rewrite(inner, change) for inner in part)
    if type(part) is not dict:
        return part
    if not _is_node(part):
        return {key: rewrite(value, change) for key, value in part.items()}
    if part["type"] == "json":
        return part
    kept = (*_DATA_KEYS, "serialization", "ref")
    node = {key: value if key in kept else rewrite(value, change) for key, value in part.items()}
    reference = node.pop("ref", None)  # it must stay outermost, so that it names the changed node
    changed = change(node)
    return changed if reference is None else changed | {"ref": reference}


def has_iterables(schema: Any) -> bool:
    """Return whether a schema has an ``Iterable``, which pydantic validates lazily."""
    return any(node["type"] == "generator" for node in walk(schema))


def compile_iterables_as_lists(adapter: Any) -> None:
    """Make a ``TypeAdapter`` treat each ``Iterable`` as a list, because a union would use it up.

    The serializer must expect the list too. In an unexpected one, it writes a subclass's fields.
    """

    def change(node: Node) -> Node:
        return node | {"type": "list"} if node["type"] == "generator" else node

    if has_iterables(adapter.core_schema):
        core = sys.modules["pydantic_core"]
        schema = rewrite(dict(adapter.core_schema), change)
        adapter.core_schema = schema
        # By default, each pydantic model keeps its class's own, which ignore the changes.
        adapter.validator = core.SchemaValidator(schema, _use_prebuilt=False)
        adapter.serializer = core.SchemaSerializer(schema, _use_prebuilt=False)


def find_fields_node(node: Node) -> Node:
    """Return the part of a class's node that lists its fields."""
    while node["type"] in ("model", "dataclass", *VALIDATOR_WRAPPERS):
        node = node["schema"]
    return node


def list_fields(node: Node) -> dict[str, Node]:
    """Return the fields of a node whose type is in `WITH_FIELDS`, by name."""
    if node.get("root_model"):
        return {"root": {"type": "model-field", "schema": node["schema"]}}
    fields = find_fields_node(node).get("fields", {})
    return fields if isinstance(fields, dict) else {field["name"]: field for field in fields}


def list_source_keys(name: str, field: Node) -> list[str]:
    """Return the keys or attributes that validation may read for a field."""
    alias = field.get("validation_alias", [])
    if isinstance(alias, str):
        return [name, alias]
    paths = [path if isinstance(path, list) else alias for path in alias]
    return [name, *(path[0] for path in paths)]


def _is_node(part: Node) -> bool:
    return isinstance(part.get("type"), str)  # a dict of fields can have a field named "type"
