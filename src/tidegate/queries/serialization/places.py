"""What a pydantic model declares for each position in a result."""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Iterator
from functools import cached_property
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal import core_schemas
from tidegate.queries.serialization import rows

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate._internal.core_schemas import Node

_ANY: Final = {"type": "any"}
_REDUCED: Final = {"type": "reduced"}
"""Stands for a value that a serializer replaces with a scalar."""

_INNER_KEYS: Final = {
    **dict.fromkeys(core_schemas.VALIDATOR_WRAPPERS, "schema"),
    **dict.fromkeys(("definitions", "default", "nullable", "custom-error", "json"), "schema"),
    "lax-or-strict": "lax_schema",
}
"""For the nodes that only wrap another node, the key of that node."""

_CONTAINERS: Final[dict[str, Any]] = {
    "list": list,
    "tuple": tuple,
    "named-tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "deque": deque,
    "generator": Iterator,
    "dict": dict,
    "typed-dict": dict,
    "frozendict": frozendict,
    "ordered-dict": OrderedDict,
}
"""The class that pydantic's serializer expects for each type of node."""

_MAPPINGS: Final = ("dict", "typed-dict", "frozendict", "ordered-dict")


class Place:
    """The types that one position allows, such as the items of a list or the value of a field.

    Attributes:
        options: the node of each type, without wrappers such as validators and unions.
        is_open: pydantic may dump a value here by its own class, as for ``Any``.
        is_reduced: a serializer replaces the value with a scalar, so none of its fields is sent.
        classes: the options that are models or dataclasses, by class.
    """

    def __init__(self, nodes: Iterable[Node], definitions: dict[str, Node]) -> None:
        self._definitions = definitions
        self._children: dict[object, Place] = {}
        self.options: list[Node] = []
        self.is_open = False
        for node in nodes:
            self._add(node)
        self.is_reduced = self.options == [_REDUCED] and not self.is_open
        self.classes = {
            node["cls"]: node for node in self.options if node["type"] in ("model", "dataclass")
        }

    @cached_property
    def chooses_fields(self) -> bool:
        """Whether a class with fields is named here, or inside one of the containers."""
        unvisited = dict(self._definitions)
        pending = list(self.options)
        while pending:
            for node in core_schemas.walk(pending.pop()):
                if node["type"] in core_schemas.WITH_FIELDS:
                    return True
                if node.get("schema_ref") in unvisited:
                    pending.append(unvisited.pop(node["schema_ref"]))
        return False

    @cached_property
    def is_scalar(self) -> bool:
        """Whether nothing that contains other values is declared here."""
        kinds = {node["type"] for node in self.options}
        return not self.is_open and kinds.isdisjoint([*_CONTAINERS, *core_schemas.WITH_FIELDS])

    @cached_property
    def allows_any_keys(self) -> bool:
        """Whether a mapping may stay here whole."""
        return self.is_open or any("values_schema" in node for node in self.options)

    @cached_property
    def typed_dicts(self) -> list[Node]:
        """The options that are a `TypedDict`."""
        return [node for node in self.options if node["type"] == "typed-dict"]

    @cached_property
    def allows_items(self) -> bool:
        """Whether a list or another collection may be here."""
        return self.is_open or bool(self._list_containers(is_mapping=False))

    @cached_property
    def has_positions(self) -> bool:
        """Whether the place of an item depends on its index."""
        return any(node["type"] in ("tuple", "named-tuple") for node in self.options)

    def create(self, node: Node) -> Place:
        """Return the place of another node of the same schema."""
        return Place([node], self._definitions)

    def find_item(self, cls: type, index: int) -> Place:
        """Return the place of an item in a collection of this class."""
        last = max((len(_list_items(node)) - 1 for node in self.options), default=0)
        key = cls, min(index, last)
        if key not in self._children:
            containers = self._list_containers(is_mapping=False)
            nodes = [_list_items(node)[: index + 1][-1] for node in containers]
            self._children[key] = self._create_child(nodes, containers, cls)
        return self._children[key]

    def find_value(self, cls: type, name: object) -> Place:
        """Return the place of a key's value in a mapping of this class."""
        is_declared = any(name in node["fields"] for node in self.typed_dicts)
        key = cls, name if is_declared else None
        if key not in self._children:
            containers = self._list_containers(is_mapping=True)
            nodes = [node["values_schema"] for node in containers if "values_schema" in node]
            for node in self.typed_dicts:
                if name in node["fields"]:
                    nodes.append(node["fields"][name]["schema"])
                elif node.get("extra_behavior") == "allow":
                    nodes.append(node.get("extras_schema", _ANY))
            self._children[key] = self._create_child(nodes, containers, cls)
        return self._children[key]

    def _list_containers(self, *, is_mapping: bool) -> list[Node]:
        containers = [node for node in self.options if node["type"] in _CONTAINERS]
        return [node for node in containers if (node["type"] in _MAPPINGS) == is_mapping]

    def _create_child(self, nodes: list[Node], containers: list[Node], cls: type) -> Place:
        # pydantic ignores the declared contents of a container that has an unexpected class.
        is_expected = any(issubclass(cls, _CONTAINERS[node["type"]]) for node in containers)
        if self.is_open or not is_expected:
            nodes.append(_ANY)
        return Place(nodes, self._definitions)

    def _add(self, node: Node) -> None:
        kind = node["type"]
        serializer = node.get("serialization", {})
        if kind not in core_schemas.WITH_FIELDS and serializer.get("type") == "function-plain":
            self._add_serialized(self.create(serializer.get("return_schema", _ANY)))
            return
        if kind in ("any", "function-plain", "is-instance"):
            # Validation says nothing, but ``SkipValidation`` still dumps by the declared type.
            if "schema" in serializer:
                self._add(serializer["schema"])
            else:
                self.is_open = True
            return
        if _dumps_by_own_class(node):
            self.is_open = True
        self._unwrap(node)

    def _unwrap(self, node: Node) -> None:
        kind = node["type"]
        if kind in _INNER_KEYS:
            self._add(node.get(_INNER_KEYS[kind], _ANY))
        elif kind == "definition-ref":
            self._add(self._definitions[node["schema_ref"]])
        elif kind == "chain":
            self._add(node["steps"][-1])
        elif kind == "json-or-python":
            self._add_json_or_python(node)
        elif kind in ("union", "tagged-union"):
            choices = node["choices"]
            for choice in choices.values() if isinstance(choices, dict) else choices:
                self._add(choice[0] if isinstance(choice, tuple) else choice)
        else:
            self.options.append(node)

    def _add_serialized(self, returned: Place) -> None:
        if returned.is_scalar:
            self.options.append(_REDUCED)
        else:  # the serializer may return the value itself
            self.options += returned.options
            self.is_open = True

    def _add_json_or_python(self, node: Node) -> None:
        inner = node["json_schema"]
        self._add(inner)
        if inner["type"] == "list" and "serialization" in node:  # a `Sequence`, so also a tuple
            self._add({"type": "tuple", "items_schema": _list_items(inner)})


def _dumps_by_own_class(node: Node) -> bool:
    serializer = node.get("serialization", {})
    if serializer.get("type") == "any":  # ``SerializeAsAny``
        return True
    if node["type"] != "json-or-python" and serializer.get("schema") == _ANY:
        return True  # a type variable's bound
    return bool(node.get("config", {}).get("polymorphic_serialization"))


def _list_items(node: Node) -> list[Node]:
    """Return the nodes of a collection's items. The last one stands for all further items."""
    if node["type"] == "named-tuple":
        return [field["schema"] for field in node["fields"]] or [_ANY]
    items = node.get("items_schema") or _ANY
    return items if isinstance(items, list) else [items]


def build_place(schema: Node) -> Place:
    """Return the place of a whole result."""
    definitions = {node["ref"]: node for node in core_schemas.walk(schema) if "ref" in node}
    return Place([schema], definitions)


@rows.cache_by_class
def build_class_place(cls: type) -> Place:
    """Return the place of a pydantic instance that dumps itself."""
    return build_place(core_schemas.get_class_schema(cls))


ANYWHERE: Final = build_place(_ANY)
"""The place of a value that no model describes."""
