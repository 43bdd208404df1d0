"""Gives what pydantic has dumped for a return annotation the keys of the function's own result.

pydantic must dump as for the route, because a serializer may hide a value by its alias. But an
annotation renames nothing, so each key is changed back. This never adds a value.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, NamedTuple

import msgspec

from tidegate.queries.serialization import rows
from tidegate.queries.serialization.annotation_filter import hooks


class _Field(NamedTuple):
    """A model's field, with the other keys under which a result may have it."""

    name: str
    aliases: tuple[str, ...]


def restore_keys(dumped: Any, validated: Any, source: Any) -> Any:
    """Rename the keys of ``dumped``, the output of ``validated``, which came from ``source``."""
    if not isinstance(dumped, dict | list):
        return dumped
    validated = hooks.unwrap_root(validated)
    source = hooks.unwrap_root(source)
    if isinstance(dumped, list):
        count = len(dumped)
        return [
            *map(
                restore_keys, dumped, _align(validated, count), _align(source, count), strict=False
            )
        ]
    if isinstance(validated, Mapping):
        return _restore_mapping(dumped, validated, source)
    return _restore_fields(dumped, validated, source)


def _restore_mapping(
    dumped: dict[Any, Any], validated: Mapping[Any, Any], source: Any
) -> dict[Any, Any]:
    """A mapping keeps its keys. They have become strings, so match them by position."""
    sources = source if isinstance(source, Mapping) else {}
    originals = _align(list(validated), len(dumped))
    restored = {}
    for key, original in zip(dumped, originals, strict=True):
        restored[key] = restore_keys(dumped[key], validated.get(original), sources.get(original))
    return restored


def _restore_fields(dumped: dict[Any, Any], validated: Any, source: Any) -> dict[Any, Any]:
    fields = _map_output_keys(type(validated))
    restored = {}
    for key, value in dumped.items():
        field = fields.get(key) or _Field(key, ())
        own_key = _find_own_key(source, field)
        if own_key in dumped and own_key not in fields:
            own_key = key  # a serializer has added that key itself
        part = value
        if isinstance(value, dict | list):
            attribute = getattr(validated, "__dict__", {}).get(field.name)
            part = restore_keys(value, attribute, _read_part(source, own_key, field.name))
        restored[own_key] = part
    return restored


@hooks.cache_by_class
def map_own_keys(cls: Any) -> dict[str, str]:
    """Return, by field name, the other keys under which a class's instances encode themselves."""
    if issubclass(cls, msgspec.Struct):
        return dict(zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True))
    if hooks.is_pydantic_model(cls) and cls.model_config.get("serialize_by_alias"):
        return _map_serialization_aliases(cls)
    return {}


def _find_own_key(source: Any, field: _Field) -> str:
    if not isinstance(source, Mapping):
        return map_own_keys(type(source)).get(field.name, field.name)
    for key in field.name, *field.aliases:
        if key in source:
            return key
    return field.name


def _read_part(source: Any, key: str, name: str) -> object:
    if isinstance(source, Mapping):
        return source.get(key)
    return dict(rows.read_loaded(source, [name])).get(name)


def _align(items: object, count: int) -> list[Any]:
    """Return an item for each position. After a hook has changed their number, one is a sample."""
    if not isinstance(items, list | tuple) or not items:
        return [None] * count
    return list(items) if len(items) == count else [items[0]] * count


def _map_serialization_aliases(cls: type) -> dict[str, str]:
    fields = hooks.get_pydantic_fields(cls)
    aliases = {name: info.serialization_alias for name, info in fields.items()}
    aliases |= {name: info.alias for name, info in hooks.get_computed_fields(cls).items()}
    return {name: alias for name, alias in aliases.items() if alias}


@hooks.cache_by_class
def _map_output_keys(cls: Any) -> dict[str, _Field]:
    """Return the field behind each key that `Schema.dump` may return for a class."""
    output_keys = _map_serialization_aliases(cls)
    fields = {name: _Field(name, (alias,)) for name, alias in output_keys.items()}
    for name, info in hooks.get_pydantic_fields(cls).items():
        aliases = info.validation_alias, info.alias, info.serialization_alias
        fields[name] = _Field(name, tuple(alias for alias in aliases if isinstance(alias, str)))
    if hooks.is_ninja_schema(cls):
        return fields
    return fields | {alias: fields[name] for name, alias in output_keys.items()}
