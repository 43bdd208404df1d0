"""Takes a result's values apart, and reads those that its function has returned unread."""

from __future__ import annotations

import dataclasses
from collections import deque
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

import msgspec
import sqlalchemy as sa

from tidegate._internal.core_schemas import is_pydantic_model
from tidegate.queries.errors import ResultError, describe_exception
from tidegate.queries.serialization import rows

if TYPE_CHECKING:
    from collections.abc import Iterable

COLLECTIONS: Final = (list, tuple, set, frozenset, deque, sa.Row)


def is_flat(values: Iterable[object]) -> bool:
    """Return whether all values are scalars of the usual types."""
    return rows.COLUMN_TYPES.issuperset(map(type, values))


@rows.cache_by_class
def list_field_names(cls: Any) -> tuple[str, ...] | None:
    """Return the fields of a pydantic model, a Struct, a dataclass or an attrs class."""
    if is_pydantic_model(cls):
        return tuple(cls.model_fields)
    if issubclass(cls, msgspec.Struct):
        return tuple(cls.__struct_fields__)
    if dataclasses.is_dataclass(cls):
        return tuple(field.name for field in dataclasses.fields(cls))
    if hasattr(cls, "__attrs_attrs__"):  # msgspec does not encode its private fields
        return tuple(field.name for field in cls.__attrs_attrs__ if not field.name.startswith("_"))
    return None


def read_fields(value: object) -> dict[str, Any]:
    """Return the values of those fields, as far as they are set."""
    names = list_field_names(type(value)) or ()
    fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
    return {name: field for name, field in fields.items() if field is not msgspec.UNSET}


def walk(value: object) -> Iterator[Any]:
    """Yield a value and the containers and objects in it, but nothing inside a row or queryset."""
    pending = [value]
    visited = {}  # keeps each object alive, so that its id is not reused
    while pending:
        part = pending.pop()
        if id(part) not in visited:
            visited[id(part)] = part
            yield part
            pending += [inner for inner in _list_parts(part) if _may_have_parts(inner)]


def _may_have_parts(value: Any) -> bool:
    if type(value) is dict:
        return not is_flat(value.values())
    return type(value) not in rows.COLUMN_TYPES and not _is_opaque(type(value))


@rows.cache_by_class
def _is_opaque(cls: type) -> bool:
    if issubclass(cls, (Mapping, *COLLECTIONS)) or rows.is_queryset(cls):
        return issubclass(cls, sa.Row | sa.RowMapping)
    return list_field_names(cls) is None or rows.is_mapped(cls)


def _list_parts(value: Any) -> Iterable[object]:
    if _is_opaque(type(value)):
        return ()
    if isinstance(value, Mapping):
        return value.values()
    if isinstance(value, COLLECTIONS):
        return value
    return read_fields(value).values()


def load(result: object) -> object:
    """Read what a function has returned unread, while its statements are still allowed."""
    result = _read_iterators(result)
    for part in walk(result):
        if rows.is_queryset(type(part)):
            len(part)  # fills its cache
    return result


def _read_iterators(result: Any) -> object:
    if type(result) in (dict, frozendict):
        return {key: _read_iterators(value) for key, value in result.items()}
    if rows.is_manager(type(result)):
        return result.all()
    if not rows.is_unread_result(type(result)) and not isinstance(result, Iterator):
        return result
    try:
        return list(result)
    except Exception as error:  # noqa: BLE001 - its text may have values
        problem = describe_exception(error)
    raise ResultError(
        f"reading the {type(result).__name__} that it returns raised {problem}. Call .all() or "
        "list() on it in the function, while the session is open"
    )
