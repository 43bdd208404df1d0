"""Keeps the fields that nobody has chosen out of the data that an application publishes to clients.

Most ORM rows cannot be encoded at all. But the rows of SQLModel and of ``MappedAsDataclass`` are
pydantic models and dataclasses, which JSON encoders accept with all their columns.
"""

from __future__ import annotations

import dataclasses
import sys
from datetime import date, datetime
from decimal import Decimal
from types import NoneType
from typing import TYPE_CHECKING, Any, Final
from uuid import UUID

import msgspec

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

event_encoders: Final[dict[type, Callable[[Any], bytes] | None]] = {}
"""The ``@event`` classes that send only their declared fields, each with its encoder.

A pydantic model has ``None``, because it omits other fields itself.
"""

_SCALARS: Final = frozenset({NoneType, bool, int, float, str, date, datetime, Decimal, UUID})


def choose_fields(data: object) -> object:
    """Reduce an ``@event`` instance to its declared fields, and return other data as it is.

    Raises:
        TypeError: the data has an ORM row, or is an event that does not fit its class.
    """
    encode = event_encoders.get(type(data))
    if encode is None:
        refuse_rows(data)
        return data
    try:
        return msgspec.Raw(encode(data))
    except (TypeError, ValueError) as error:
        raise TypeError(str(error)) from error


def refuse_rows(data: object) -> None:
    """Raise `TypeError` if data has a row that would be sent whole, unless it is an ``@event``."""
    if "sqlalchemy.orm" not in sys.modules:
        return  # no table exists
    if type(data) in _SCALARS or type(data) in event_encoders:
        return
    pending = [data]
    visited = set()  # the encoder reports a cycle
    while pending:
        value = pending.pop()
        parts = value.values() if type(value) is dict else _list_parts(value)
        if not _SCALARS.issuperset(map(type, parts)) and id(value) not in visited:
            visited.add(id(value))
            pending += [part for part in parts if type(part) not in _SCALARS]


def has_all_columns(cls: type) -> bool:
    """Return whether a class is a table whose every column is automatically one of its fields."""
    if not hasattr(cls, "__mapper__"):
        return False
    is_sqlmodel = bool(getattr(cls, "model_config", {}).get("table"))
    # `MappedAsDataclass` and the decorator `mapped_as_dataclass` have no public mark in common.
    return is_sqlmodel or hasattr(cls, "_sa_apply_dc_transforms")


def _list_parts(value: object) -> Collection[object]:
    """Return the values that the encoder finds in a value. A pydantic model declares its own."""
    if isinstance(value, list | tuple | set | frozenset):
        return value
    if isinstance(value, dict | frozendict):
        return value.values()
    if has_all_columns(type(value)):
        raise TypeError(
            f"a {type(value).__name__} row would be sent to clients with all its columns. Publish "
            'a dict or a model with its public fields, such as {"id": row.id}'
        )
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    return ()
