"""Takes the annotations of an application's data classes apart. No I/O."""

from __future__ import annotations

import dataclasses
from annotationlib import Format, ForwardRef
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from functools import cached_property, lru_cache
from itertools import chain, repeat
from types import NoneType
from typing import (
    Annotated,
    Any,
    Final,
    NewType,
    TypeAliasType,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

COLLECTIONS: Final = (list, tuple, deque, set, frozenset)
"""The classes that JSON writes as an array."""


class Declared:
    """What annotations allow at one position, such as a field or the items of a list.

    Attributes:
        is_open: any value is allowed.
        is_in_union: this position, or a container around it, allows several types beside ``None``.
        models: the allowed classes with fields, such as pydantic models and dataclasses.
        typed_dicts: the allowed ``TypedDict`` classes.
        mappings: the built-in classes of the other allowed mappings.
        collections: the built-in classes of the allowed collections.
        is_lazy: an ``Iterable`` is allowed, which pydantic represents as an iterator.
    """

    def __init__(self, *hints: Any, is_in_union: bool = False) -> None:
        members = [member for hint in hints for member in list_members(hint)]
        classes = [(get_origin(member) or member, get_args(member)) for member in members]
        classes = [(cls, arguments) for cls, arguments in classes if isinstance(cls, type)]
        self._members = members
        self._arguments = dict(classes)
        self._mappings = [pair for pair in classes if _is_mapping(pair[0])]
        self._collections = [pair for pair in classes if _list_collections(pair[0])]
        self._values: dict[object, Declared] = {}  # filled on demand, by a `TypedDict`'s key
        self.is_open = any(cls in (Any, object) for cls, _ in classes)
        self.is_in_union = is_in_union or len(members) > 1
        self.models = tuple(cls for cls, _ in classes if has_fields(cls))
        self.typed_dicts = tuple(cls for cls, _ in classes if _is_typed_dict(cls))
        self.mappings = tuple(
            cls if cls in (OrderedDict, frozendict) else dict for cls, _ in self._mappings
        )
        self.collections = tuple(
            builtin for cls, _ in self._collections for builtin in _list_collections(cls)
        )
        self.is_lazy = any(cls in (Iterable, Generator) for cls, _ in classes)

    @cached_property
    def chooses_fields(self) -> bool:
        """Whether a class with fields limits the value here, or a value inside its containers."""
        classes = [hint for hint in list_hints(*self._members) if isinstance(hint, type)]
        is_named = any(has_fields(cls) or _is_record(cls) for cls in classes)
        is_unknown = any(isinstance(member, TypeVar | ForwardRef) for member in self._members)
        return is_named and not self.is_open and not is_unknown

    def iterate_items(self) -> Iterator[Declared]:
        """Yield the position of each item of a collection, without end."""
        return chain(self._items, repeat(self._items[-1]))

    def find_value(self, key: object) -> Declared:
        """Return the position of a key's value in a mapping."""
        hints = [read_hints(cls)[key] for cls in self.typed_dicts if key in read_hints(cls)]
        name = key if hints else None
        if name not in self._values:
            hints += [arguments[-1] if arguments else Any for _, arguments in self._mappings]
            self._values[name] = self._create_inner(hints)
        return self._values[name]

    def bind_parameters(self, cls: type) -> dict[Any, Any]:
        """Return the type arguments that a generic class has here, by their parameters."""
        parameters = getattr(cls, "__parameters__", ())
        return dict(zip(parameters, self._arguments.get(cls, ()), strict=False))

    @cached_property
    def _items(self) -> list[Declared]:
        """The last position stands for all further items."""
        if not self._collections:
            return [self]  # a list in place of a model chooses no more fields than that model
        lists = [_list_item_hints(cls, arguments) for cls, arguments in self._collections]
        return [
            self._create_inner([hints[: index + 1][-1] for hints in lists])
            for index in range(max(map(len, lists)))
        ]

    def _create_inner(self, hints: list[Any]) -> Declared:
        return self if self.is_open else Declared(*hints, is_in_union=self.is_in_union)


def list_members(hint: Any) -> Iterator[Any]:
    """Yield the members of a union, except ``None``, or else the hint itself."""
    origin = get_origin(hint)
    if origin is Union:
        for member in get_args(hint):
            yield from list_members(member)
    elif origin is Annotated:
        yield from list_members(get_args(hint)[0])
    elif isinstance(origin or hint, TypeAliasType):
        alias = origin or hint
        arguments = dict(zip(alias.__type_params__, get_args(hint), strict=False))
        yield from list_members(substitute(alias.__value__, arguments))
    elif isinstance(hint, NewType):
        yield from list_members(hint.__supertype__)
    elif hint is not NoneType:
        yield hint


def list_hints(*annotations: Any) -> list[Any]:
    """Return the classes and markers in annotations, at any depth. A bare container holds `Any`."""
    hints = list(annotations)
    for hint in hints:  # the list grows
        origin = get_origin(hint) or hint
        inner = list(get_args(hint))
        if isinstance(origin, TypeAliasType):
            inner.append(origin.__value__)
        elif isinstance(origin, NewType):
            inner.append(origin.__supertype__)
        elif not inner and _is_untyped(origin):
            inner.append(Any)
        hints += [argument for argument in inner if argument not in hints]
    return [get_origin(hint) or hint for hint in hints]


def list_names(cls: type) -> Iterable[str]:
    """Return the fields of a dataclass, an attrs class or a Struct."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):  # msgspec does not encode its private fields
        return [field.name for field in cls.__attrs_attrs__ if not field.name.startswith("_")]
    return getattr(cls, "__struct_fields__", ())


def substitute(hint: Any, arguments: dict[Any, Any]) -> Any:
    """Replace the type variables in an annotation."""
    if isinstance(hint, TypeVar):
        return arguments.get(hint, hint)
    if not arguments or not get_origin(hint) or not hint.__parameters__:
        return hint
    return hint[tuple(arguments.get(parameter, parameter) for parameter in hint.__parameters__)]


def _collect_hints(cls: Any) -> dict[Any, Any]:
    """Return the annotation of each field, with pydantic's options as its metadata."""
    if _is_pydantic_model(cls) and getattr(cls, "__pydantic_fields__", None):
        cls.model_rebuild(raise_errors=False)  # if only a parent has resolved its annotations
    if fields := getattr(cls, "__pydantic_fields__", None):
        return {
            name: Annotated[field.annotation, field, *field.metadata]
            for name, field in fields.items()
        }
    try:
        hints = get_type_hints(cls, include_extras=not _is_record(cls), format=Format.FORWARDREF)
    except Exception:  # noqa: BLE001 - an annotation can raise anything, and msgspec reads none
        hints = {}
    names = cls.__annotations__ if _is_typed_dict(cls) else getattr(cls, "_fields", ())
    return {name: hints.get(name, Any) for name in list_names(cls) or names}


def _list_item_hints(cls: type, arguments: tuple[Any, ...]) -> list[Any]:
    if cls is Generator:
        arguments = arguments[:1]
    if _is_record(cls):
        arguments = tuple(read_hints(cls).values())
    return [argument for argument in arguments if argument is not Ellipsis] or [Any]


def _list_collections(cls: type) -> list[type]:
    """Return the built-in collections that are as good as a class."""
    if cls is Generator:
        cls = Iterable
    if cls.__module__ == "collections.abc":
        return [builtin for builtin in COLLECTIONS if issubclass(builtin, cls)]
    return [builtin for builtin in COLLECTIONS if issubclass(cls, builtin)]


def _is_untyped(cls: Any) -> bool:
    if not isinstance(cls, type) or _is_record(cls) or has_fields(cls):
        return False
    return cls is object or _is_mapping(cls) or bool(_list_collections(cls))


def _is_mapping(cls: type) -> bool:
    return issubclass(cls, Mapping) and not _is_typed_dict(cls)


def _is_typed_dict(cls: type) -> bool:
    return hasattr(cls, "__required_keys__")  # `is_typeddict` misses that of typing_extensions


def _is_record(cls: type) -> bool:
    """Return whether a class is a ``TypedDict`` or a named tuple."""
    return _is_typed_dict(cls) or (issubclass(cls, tuple) and hasattr(cls, "_fields"))


def _is_pydantic_model(cls: Any) -> bool:
    return hasattr(cls, "__pydantic_fields__") and hasattr(cls, "model_dump")


def _has_fields(cls: Any) -> bool:
    return _is_pydantic_model(cls) or bool(list_names(cls))


is_pydantic_model: Final[Callable[[Any], bool]] = lru_cache(1024)(_is_pydantic_model)
has_fields: Final[Callable[[Any], bool]] = lru_cache(1024)(_has_fields)
read_hints: Final[Callable[[Any], dict[Any, Any]]] = lru_cache(1024)(_collect_hints)
ANYTHING: Final = Declared(Any)
