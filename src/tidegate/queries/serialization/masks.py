"""Finds how a pydantic model hides its own values when it is dumped.

Those masks are lost if another model reads the instance, or dumps it as its base class. FastAPI
accepts that, and so does a ``response_model``. A return annotation may only describe the type, so
there the result is refused.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tidegate._internal import core_schemas
from tidegate.queries.errors import ResultError
from tidegate.queries.serialization import rows

if TYPE_CHECKING:
    from tidegate._internal.core_schemas import Node

_WHOLE: Final = ""
"""The key of the masks that may change any field."""


def overrides_dump(cls: Any) -> bool:
    """Return whether the application has defined a pydantic model's ``model_dump``."""
    return core_schemas.is_pydantic_model(cls) and not core_schemas.is_library_code(cls.model_dump)


def loses_masks(cls: type, node: Node) -> bool:
    """Return whether a node's class would send a value that instances of ``cls`` hide."""
    own = _list_masks(cls)
    if not own or cls is node.get("cls"):
        return False
    kept = _list_masks(node.get("cls"))
    if any(mask not in kept.get(_WHOLE, ()) for mask in own.get(_WHOLE, ())):
        return True
    for name, field in core_schemas.list_fields(node).items():
        if field.get("serialization_exclude"):
            continue
        for key in core_schemas.list_source_keys(name, field):
            if any(mask not in kept.get(name, ()) for mask in own.get(key, ())):
                return True
    return False


def hides_field(cls: type, name: str) -> bool:
    """Return whether a class has a mask that can change one of its fields."""
    return not {name, _WHOLE}.isdisjoint(_list_masks(cls))


def build_error(cls: type) -> ResultError:
    """Return the failure for an instance whose masks would be lost."""
    return ResultError(
        f"it returns a {cls.__name__}, whose serializers or exclusions its return annotation would "
        "skip. Annotate the class that it returns, or pass response_model"
    )


def build_override_error(cls: type) -> ResultError:
    """Return the failure for an instance whose ``model_dump`` would not run."""
    return ResultError(
        f"it returns a {cls.__name__}, whose model_dump its return annotation would skip. Use a "
        "model_serializer instead, or pass response_model"
    )


@rows.cache_by_class
def _list_masks(cls: Any) -> dict[str, list[object]]:
    """Return the serializers and exclusions of a class, for each field that has any."""
    if not core_schemas.is_pydantic_model(cls):
        return {}
    nodes = list(core_schemas.walk(core_schemas.get_class_schema(cls)))
    definitions = {node["ref"]: node for node in nodes if "ref" in node}
    own = next((node for node in nodes if node["type"] == "model" and node["cls"] is cls), {})
    serializers = cls.__pydantic_decorators__.model_serializers.values()
    masks: dict[str, list[object]] = {_WHOLE: [serializer.func for serializer in serializers]}
    for name, field in core_schemas.list_fields(own).items() if own else ():
        masks[name] = _list_field_masks(field, dict(definitions))
    return {name: found for name, found in masks.items() if found}


def _list_field_masks(field: Node, unvisited: dict[str, Node]) -> list[object]:
    """A nested model's masks are not listed, because its instances are checked themselves."""
    found = []
    for node in core_schemas.walk(field, stop_at=("model",)):
        found += [node.get("serialization_exclude"), node.get("serialization_exclude_if")]
        function = node.get("serialization", {}).get("function")
        if not core_schemas.is_library_code(function):
            found.append(getattr(function, "__func__", function))
        if node.get("schema_ref") in unvisited:
            found += _list_field_masks(unvisited.pop(node["schema_ref"]), unvisited)
    return [mask for mask in found if mask]
