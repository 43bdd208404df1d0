"""Resolves a function's return annotation, and recognizes one that names only plain data."""

from __future__ import annotations

import functools
import inspect
import sys
from collections import Counter, OrderedDict, abc, defaultdict
from contextlib import suppress
from types import NoneType, SimpleNamespace
from typing import (
    Any,
    Final,
    Literal,
    LiteralString,
    NewType,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from tidegate._internal.annotations import read_signature
from tidegate.errors import ConfigError

_PLAIN_TYPES: Final = (
    *(Any, object, ..., None, NoneType, Union, bool, int, float, str, LiteralString, bytes),
    *(dict, frozendict, list, tuple, set, frozenset, Counter, OrderedDict, defaultdict),
    *(abc.Mapping, abc.MutableMapping, abc.Sequence, abc.MutableSequence, abc.Set),
    *(abc.Collection, abc.Iterable, abc.Iterator),
)
"""Not their subclasses, which can name fields, as a `TypedDict` or a `NamedTuple` does."""

_PLAIN_CLASS_NAMES: Final = frozenset(
    {
        "datetime.date",
        "datetime.datetime",
        "datetime.time",
        "datetime.timedelta",
        "decimal.Decimal",
        "uuid.UUID",
        "django.db.models.query.QuerySet",
        "django.utils.safestring.SafeString",
        "markupsafe.Markup",
        "rest_framework.utils.serializer_helpers.ReturnDict",
        "rest_framework.utils.serializer_helpers.ReturnList",
        "sqlalchemy.engine.row.Row",
        "sqlalchemy.engine.row.RowMapping",
    }
)


def resolve_return_annotation(function: abc.Callable[..., Any], name: str) -> Any:
    """Return the type of a function's result, or `Any` if it has no annotation.

    Raises:
        ConfigError: the annotation cannot be evaluated.
    """
    annotation = read_signature(function).return_annotation
    if annotation is inspect.Signature.empty:
        return Any
    holder = SimpleNamespace(__annotations__={"return": annotation})
    try:
        resolved = get_type_hints(holder, list_names(function), include_extras=True)["return"]
    except Exception as error:
        raise ConfigError(
            f"The return annotation of the query {name} cannot be resolved: {error}. Define or "
            "import its names at module level, outside TYPE_CHECKING, or pass response_model."
        ) from error
    if get_origin(resolved) in (abc.Awaitable, abc.Coroutine):
        return get_args(resolved)[-1]
    return resolved


def replace_abstract_collections(annotation: Any) -> Any:
    """Return a type with `list` in place of `Collection` and `Iterator`, which pydantic rejects."""
    origin = get_origin(annotation)
    if origin in (abc.Collection, abc.Iterator):
        origin = list
    parts = get_args(annotation)
    if not parts or origin not in (Union, list, tuple, dict, abc.Sequence, abc.Mapping):
        return annotation
    return origin[tuple(map(replace_abstract_collections, parts))]


def list_names(function: abc.Callable[..., Any]) -> dict[str, Any]:
    """Return the global and enclosing names that a function's annotations can use."""
    inner: Any = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    if not inspect.isfunction(inner):
        return dict(getattr(sys.modules.get(getattr(inner, "__module__", "")), "__dict__", {}))
    names = dict(inner.__globals__)
    for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
        with suppress(ValueError):  # an empty cell
            names[name] = cell.cell_contents
    return names


def is_plain(annotation: Any, open_aliases: tuple[object, ...] = ()) -> bool:
    """Return whether a type has only scalars and built-in containers, and so chooses no fields."""
    origin = get_origin(annotation) or annotation
    if origin is Literal:
        return True
    parts = list(get_args(annotation))
    if isinstance(origin, NewType):
        parts.append(origin.__supertype__)
    elif isinstance(origin, TypeAliasType):
        if origin not in open_aliases:
            open_aliases += (origin,)
            try:
                parts.append(origin.__value__)
            except NameError:
                return False  # compiling it reports the name
    elif not _is_plain_class(origin):
        return False
    return all(is_plain(part, open_aliases) for part in parts)


def _is_plain_class(cls: object) -> bool:
    if any(cls is plain for plain in _PLAIN_TYPES):
        return True
    return isinstance(cls, type) and f"{cls.__module__}.{cls.__qualname__}" in _PLAIN_CLASS_NAMES
