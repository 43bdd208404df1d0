"""Keeps the fields that nobody has chosen out of the data that an application publishes to clients.

Most ORM rows cannot be encoded at all. But the rows of SQLModel and of ``MappedAsDataclass`` are
pydantic models and dataclasses, which JSON encoders accept with all their columns.

msgspec writes whatever a field holds. Only an ``@event`` and a pydantic model are written by their
annotations, so a row is safe there if its field names a model that is no table.
"""

from __future__ import annotations

import copy
import dataclasses
import marshal
import sys
from collections import deque
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, TypeAliasType, get_args, get_origin, get_type_hints
from uuid import UUID

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

event_encoders: Final[dict[type, Callable[[Any], bytes] | None]] = {}
"""The ``@event`` classes, each with an encoder that writes only its declared fields.

A pydantic model has ``None``, because it omits other fields itself.
"""

_SCALARS: Final = frozenset(
    {NoneType, bool, int, float, str, date, datetime, Decimal, UUID, msgspec.Raw}
)
_MAPPINGS: Final = (dict, frozendict)
_COLLECTIONS: Final = (list, tuple, set, frozenset, deque)

type _Models = tuple[type, ...]
"""The classes that choose the fields of a field's value. ``Any`` and a table choose none."""

type _Parts = tuple[Iterable[Any], _Models | None]
"""Values and the models of their field, or ``None`` outside of events and pydantic models."""


class RefusedData(TypeError):
    """Data has a row that would be sent whole, or an event that does not fit its class."""


def choose_fields(data: object) -> object:
    """Reduce each ``@event`` instance in data to its declared fields, or raise `RefusedData`."""
    if type(data) in _SCALARS or not (event_encoders or "sqlalchemy.orm" in sys.modules):
        return data
    rows, has_events = _search(data)
    if rows:
        raise _build_row_error(rows[0])
    if not has_events:
        return data
    try:
        return reduce_events(data)
    except (TypeError, ValueError) as error:
        raise RefusedData(str(error)) from error


def refuse_rows(data: object) -> None:
    """Raise `RefusedData` if data has a row that would be sent with all its columns."""
    if "sqlalchemy.orm" not in sys.modules:
        return  # no table exists
    rows, _ = _search(data)
    if rows:
        raise _build_row_error(rows[0])


def reduce_events(data: Any) -> object:
    """Return data with the JSON of its ``@event`` instances in their place. It is not modified."""
    if encode := event_encoders.get(type(data)):
        return msgspec.Raw(encode(data))
    if not event_encoders or type(data) in _SCALARS or not _search(data)[1]:
        return data
    if isinstance(data, _MAPPINGS):
        return {key: reduce_events(value) for key, value in list(data.items())}
    if isinstance(data, _COLLECTIONS):
        return [reduce_events(item) for item in list(data)]
    fields = {name: getattr(data, name, msgspec.UNSET) for name in _read_fields(type(data))}
    fields = {name: reduce_events(value) for name, value in fields.items()}
    if not isinstance(data, msgspec.Struct):
        return {name: value for name, value in fields.items() if value is not msgspec.UNSET}
    struct = copy.copy(data)  # keeps its tag and its renamed keys
    for name, value in fields.items():
        msgspec.structs.force_setattr(struct, name, value)
    return struct


def has_all_columns(cls: type) -> bool:
    """Return whether a class is a table whose every column is automatically one of its fields."""
    if not hasattr(cls, "__mapper__"):
        return False
    is_sqlmodel = bool(getattr(cls, "model_config", {}).get("table"))
    # `MappedAsDataclass` and the decorator `mapped_as_dataclass` have no public mark in common.
    return is_sqlmodel or hasattr(cls, "_sa_apply_dc_transforms")


def _build_row_error(row: object) -> RefusedData:
    return RefusedData(
        f"a {type(row).__name__} row would be sent to clients with all its columns. Publish a dict "
        'or a model with its public fields, such as {"id": row.id}'
    )


def _search(data: object) -> tuple[list[object], bool]:
    """Return the rows that would be sent whole, and whether `reduce_events` has anything to do."""
    rows: list[object] = []
    has_events = False
    if _has_only_builtins(data):
        return rows, has_events
    pending: list[_Parts] = [((data,), None)]
    visited = {}  # keeps each object alive, so that its id is not reused
    while pending:
        values, models = pending.pop()
        for value in list(values):  # another thread may change the original meanwhile
            cls = type(value)
            if cls in _SCALARS or (cls is dict and _SCALARS.issuperset(map(type, value.values()))):
                continue
            if (id(value), models) in visited:
                continue
            visited[id(value), models] = value
            if isinstance(value, _MAPPINGS):
                pending.append((value.values(), models))
            elif isinstance(value, _COLLECTIONS):
                pending.append((value, models))
            elif _is_table(cls) and cls not in event_encoders:
                if not models:
                    rows.append(value)
            else:
                has_events |= models is None and event_encoders.get(cls) is not None
                pending += _list_parts(value, models)
    return rows, has_events


def _has_only_builtins(data: Any) -> bool:
    """Ask `marshal`, which accepts no other object and is much faster than a Python loop."""
    if type(data) not in (dict, list):
        return False
    try:
        marshal.dumps(data)
    except ValueError:
        return False
    return True


def _list_parts(value: Any, models: _Models | None) -> list[_Parts]:
    """Return the values that the encoder finds in an object."""
    cls = type(value)
    is_pydantic = _is_pydantic_model(cls)
    is_declared = models or is_pydantic or (models is None and cls in event_encoders)
    if models:
        cls = next((model for model in models if isinstance(value, model)), models[0])
    parts: list[_Parts] = []
    for name, field_models in _read_fields(cls).items():
        # pydantic warns if a deprecated field is read as an attribute.
        is_stored = is_pydantic and name in value.__pydantic_fields__
        part = vars(value).get(name) if is_stored else getattr(value, name, None)
        if type(part) not in _SCALARS:
            parts.append(((part,), field_models if is_declared else models))
    if is_pydantic and value.model_extra:
        parts.append((value.model_extra.values(), ()))
    return parts


def _is_pydantic_model(cls: type) -> bool:
    return hasattr(cls, "__pydantic_fields__") and hasattr(cls, "model_dump")


def _collect_fields(cls: Any) -> dict[str, _Models]:
    """Return the fields whose values a class writes, each with the models that it names."""
    if _is_pydantic_model(cls):
        fields = {
            name: _list_models(field.annotation, *field.metadata)
            for name, field in cls.__pydantic_fields__.items()
            if not field.exclude
        }
        for name, field in cls.model_computed_fields.items():
            # The search runs a property a second time, so it reads only one that names a table.
            if any(map(has_all_columns, _list_hints(field.return_type))):
                fields[name] = _list_models(field.return_type)
        return {name: models for name, models in fields.items() if not _has_serializer(cls, name)}
    names = _list_names(cls)
    try:
        hints = get_type_hints(cls) if names else {}
        return {name: _list_models(hints.get(name)) for name in names}
    except Exception:  # noqa: BLE001 - an annotation can raise anything, and msgspec reads none
        return dict.fromkeys(names, ())


def _has_serializer(cls: Any, name: str) -> bool:
    """Return whether a method of a pydantic model replaces the value of a field."""
    decorators = cls.__pydantic_decorators__
    methods = [*decorators.model_serializers.values()]
    for_fields = decorators.field_serializers.values()
    methods += [method for method in for_fields if {name, "*"}.intersection(method.info.fields)]
    return any(method.info.mode == "plain" for method in methods)


def _list_names(cls: type) -> Iterable[str]:
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):  # msgspec does not encode its private fields
        return [field.name for field in cls.__attrs_attrs__ if not field.name.startswith("_")]
    return getattr(cls, "__struct_fields__", ())


def _list_hints(*annotations: Any) -> list[Any]:
    """Return the classes and markers in annotations, at any depth."""
    hints = list(annotations)
    for hint in hints:  # the list grows
        inner = [Any] if hint is dict or hint is list else list(get_args(hint))
        if isinstance(get_origin(hint) or hint, TypeAliasType):
            inner.append(hint.__value__)
        hints += [argument for argument in inner if argument not in hints]
    return [get_origin(hint) or hint for hint in hints]


def _list_models(*annotations: Any) -> _Models:
    hints = _list_hints(*annotations)
    markers = {type(hint).__name__ for hint in hints}
    if "PlainSerializer" in markers:
        return (object,)  # the application's function chooses, so no field needs a search
    classes = [hint for hint in hints if isinstance(hint, type)]
    if "SerializeAsAny" in markers or Any in classes or any(map(has_all_columns, classes)):
        return ()
    return tuple(cls for cls in classes if _is_pydantic_model(cls) or _list_names(cls))


_is_table: Final[Callable[[Any], bool]] = lru_cache(1024)(has_all_columns)
_read_fields: Final[Callable[[Any], dict[str, _Models]]] = lru_cache(1024)(_collect_fields)
