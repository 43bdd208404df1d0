"""Checks that an event survives a JSON round trip. No I/O.

Without these checks, handlers would silently receive altered events or none.
"""

from __future__ import annotations

from contextlib import suppress
from datetime import datetime
from typing import (
    TYPE_CHECKING,
    Any,
    NewType,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)
from uuid import UUID

from msgspec import json

from tidegate.errors import InvalidEventClass

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


_HOLDERS = (list, set, frozenset, dict, frozendict, Union)
_PLAIN = (str, int, bool, bytes, datetime, UUID, type(None))
_HIDDEN = "**********"
"""pydantic's mask for secrets."""


def check_fields(cls: type) -> None:
    """Reject a pydantic class whose fields, including nested ones, would not round-trip.

    Raises:
        InvalidEventClass: a field is excluded, or its serialization and validation aliases differ.
    """
    waiting: list[Any] = [cls]
    seen = set[object]()
    while waiting:
        annotation = waiting.pop()
        waiting += get_args(annotation)
        named = get_origin(annotation) or annotation
        if isinstance(named, TypeAliasType | TypeVar | NewType) and named not in seen:
            seen.add(named)
            # An argument replaces its parameter's bound and default.
            seen.update(getattr(named, "__type_params__", ())[: len(get_args(annotation))])
            with suppress(NameError):  # it names a later class, so the first publish checks it
                waiting += _resolve_name(named)
        if isinstance(annotation, type) and annotation not in seen:
            seen.add(annotation)
            for name, field in _fields(annotation).items():
                waiting.append(field.annotation)
                written = field.serialization_alias or name
                if field.exclude:
                    problem = "is left out of its JSON (exclude=True); make it a private attribute"
                elif written not in _read_as(annotation, name, field):
                    problem = f"is written as {written} and read by another name; give it one alias"
                else:
                    continue
                raise InvalidEventClass(
                    cls.__name__, f"field {name} of {annotation.__name__} {problem}"
                )


def _resolve_name(named: TypeAliasType | TypeVar | NewType) -> list[Any]:
    """Return the types that an alias, a type parameter or a ``NewType`` stands for."""
    if isinstance(named, TypeAliasType):
        return [named.__value__]
    if isinstance(named, TypeVar):
        return [named.__bound__, named.__default__, *named.__constraints__]
    return [named.__supertype__]


def is_plain(cls: type) -> bool:
    """Return whether JSON can represent every value that a class's type hints allow."""
    return all(map(_is_plain, get_type_hints(cls).values()))


def _is_plain(hint: Any) -> bool:
    if get_origin(hint) in _HOLDERS:
        return all(map(_is_plain, get_args(hint)))
    return hint in _PLAIN


def check_body(
    event: Any,
    body: bytes,
    decode: Callable[[bytes], Any],
    plain: Callable[[Any], Any],
) -> None:
    """Raise `ValueError` if ``body`` loses a value of ``event`` or cannot be decoded.

    ``plain`` converts an event to built-in lists, dicts and scalars.
    """
    problem = None
    try:
        if decode(body) == event:
            return
    except Exception as error:  # noqa: BLE001 - user code can raise anything
        problem = f"no handler could read it: {error}"
    problem = _find_lost_value(plain(event), json.decode(body)) or problem
    if problem is not None:
        raise ValueError(problem)


def _find_lost_value(value: Any, written: Any) -> str | None:
    """Describe the first value that was lost in encoding, if any."""
    waiting = [(value, written)]
    while waiting:
        value, written = waiting.pop()
        if written is None and isinstance(value, float):
            return f"JSON cannot represent {value}"
        if written == _HIDDEN and hasattr(value, "get_secret_value"):
            return (
                "a secret would be masked with asterisks; give its field a serializer, or leave "
                "it out"
            )
        waiting += _pairs(value, written)
    return None


def _pairs(value: Any, written: Any) -> Iterable[tuple[Any, Any]]:
    if isinstance(value, dict | frozendict) and isinstance(written, dict):
        return zip(value.values(), written.values(), strict=False)
    if isinstance(value, list | tuple | set | frozenset) and isinstance(written, list):
        return zip(value, written, strict=False)
    return ()


def _fields(cls: type) -> dict[str, Any]:
    return getattr(cls, "__pydantic_fields__", {})


def _read_as(cls: type, name: str, field: Any) -> list[Any]:
    """The names that a field is read by."""
    alias = field.validation_alias
    if alias is None:
        return [name]
    config = getattr(cls, "model_config", None) or getattr(cls, "__pydantic_config__", None) or {}
    by_name = config.get("populate_by_name") or config.get("validate_by_name")
    return [*getattr(alias, "choices", [alias]), *([name] if by_name else [])]
