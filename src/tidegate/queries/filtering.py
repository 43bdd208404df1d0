"""Encodes a function's result, without the fields that its return annotation leaves out.

Filtering only removes: what stays has the name and the value that it would have without it. Where
a value does not fit its annotation, such as one row in place of a list, the annotation's models
still apply to what it contains.
"""

from __future__ import annotations

import copy
import dataclasses
import logging
from collections.abc import Mapping
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, cast
from uuid import UUID

import msgspec
import sqlalchemy as sa

from tidegate._internal.serialization import dump_json, to_builtins
from tidegate.queries import rows
from tidegate.queries.annotations import ANY, Model, Shape, is_pydantic_model, read_return_shape
from tidegate.queries.declaration import get_name

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterable, Sequence

_LOG: Final = logging.getLogger("tidegate.live")
_SCALARS: Final = frozenset({NoneType, bool, int, float, str})
_NOT_LOADED: Final = "it is not loaded. Load it in the function"
_COLLECTIONS: Final = (list, tuple, set, frozenset, sa.Row)


def encode_result(function: Callable[..., Any], result: object) -> bytes:
    """Return the JSON of what a function has returned, on one line."""
    shape, unresolved, warned = _inspect_function(function)
    selected = _Filter(get_name(function), warned).select(result, shape)
    if unresolved and not warned and not _has_model(shape):
        warned.add(function)
        _LOG.warning(
            "The query %s sends its whole result, because %s in its return annotation cannot be "
            "resolved. Define or import that name in the function's module, outside TYPE_CHECKING.",
            get_name(function),
            unresolved[0],
        )
    # Only a `msgspec.Raw` can contain line breaks, which would end the frame.
    return dump_json(selected, fallback=_convert).translate(None, b"\r\n")


@lru_cache(maxsize=1024)
def _inspect_function(function: Callable[..., Any]) -> tuple[Shape, list[str], set[object]]:
    """Read its annotation once later classes are defined. The set has what has been logged."""
    return *read_return_shape(function), set()


class _Filter:
    """Filters one result."""

    def __init__(self, name: str, warned: set[object]) -> None:
        self._name, self._warned = name, warned
        # The rows whose attributes are being read. A relationship can lead back to one of them.
        self._open: set[tuple[int, Model]] = set()

    def select(self, value: Any, shape: Shape) -> object:
        """Return what may be sent of a value."""
        cls = type(value)
        if cls in _SCALARS:
            return value
        if cls is dict:
            return self._select_keys(value, value, shape)
        if cls is list or cls is tuple:
            return self._select_items(value, shape)
        return self._select_object(value, shape)

    def _select_object(self, value: Any, shape: Shape) -> object:
        kind = _classify(cast("Hashable", type(value)))
        if kind == "scalar":
            return value
        if kind == "mapping":
            return self._select_keys(value, value, shape)
        if kind == "collection":
            return self._select_items(value, shape, getattr(value, "_fields", None))
        if kind == "pydantic":
            return self._prune(self._dump(value, shape), value, shape)
        if kind == "queryset":
            return self._select_queryset(value, shape)
        if kind == "struct":
            return self._select_struct(value, shape)
        if kind == "dataclass":
            return self._select_fields(value, shape)
        return self._select_other(value, shape)

    def _select_other(self, value: Any, shape: Shape) -> object:
        """Handle an ORM's plain instance, or an object that only `dump_json` knows."""
        if (model := _choose_model(value, shape)) is None:
            return value
        if rows.is_row(value):
            return self._read_attributes(value, model, model.fields)
        try:
            dumped = msgspec.json.decode(dump_json(value, fallback=_convert))
        except TypeError:
            return self._read_attributes(value, model, model.fields) or value
        return self.select(dumped, shape) if isinstance(dumped, dict | list) else value

    def _select_queryset(self, queryset: Any, shape: Shape) -> object:
        items, names = list(queryset), rows.list_columns(queryset)
        shapes = _list_item_shapes(len(items), shape)
        if items and type(items[0]) is tuple and len(items[0]) == len(names):
            return [*map(partial(self._select_items, names=names), items, shapes)]
        return [*map(self.select, items, shapes)]

    def _select_keys(self, fields: Mapping[Any, Any], owner: object, shape: Shape) -> object:
        if shape is ANY:
            if type(fields) is dict and _SCALARS.issuperset(map(type, fields.values())):
                return fields
            return {
                key: value if type(value) in _SCALARS else self.select(value, ANY)
                for key, value in fields.items()
            }
        find_shape = _map_keys(owner, shape)
        return {
            key: self.select(value, found)
            for key, value in fields.items()
            if (found := find_shape(key)) is not None
        }

    def _select_items(self, items: Any, shape: Shape, names: Sequence[str] | None = None) -> object:
        """Filter a collection. With ``names``, it is a row of columns."""
        if shape is ANY:
            if type(items) in (list, tuple) and _SCALARS.issuperset(map(type, items)):
                return items
            return [self.select(item, ANY) for item in items]
        model = None
        if not _has_collection(shape):
            if names:
                model = _choose_model(dict(zip(names, items, strict=True)), shape)
            elif _has_model(shape) and not _SCALARS.isdisjoint(map(type, items)):
                self._warn_of_tuple()
        if names is None or model is None:
            return [*map(self.select, items, _list_item_shapes(len(items), shape))]
        selected = []  # it stays an array, and each column keeps its position
        for name, item in zip(names, items, strict=True):
            if name in model.fields:
                selected.append(self.select(item, model.fields[name]))
            else:
                selected.append(self.select(item, shape) if rows.is_row(item) else None)
        return selected

    def _select_fields(self, value: object, shape: Shape) -> object:
        names = _list_fields(value)
        if rows.is_row(value):
            if model := _choose_model(value, shape):
                related = [name for name in model.fields if rows.is_relationship(value, name)]
                named = [name for name in names if name in model.fields and name not in related]
                return self._read_attributes(value, model, [*named, *related])
            names = [name for name in names if not rows.is_relationship(value, name)]
            self._warn_of_columns(value, names)
            for name in [name for name in names if rows.is_unloaded(value, name)]:
                self._warn_of_omission(value, name, _NOT_LOADED)
                names.remove(name)
        fields = {name: getattr(value, name, msgspec.UNSET) for name in names}
        given = {name: field for name, field in fields.items() if field is not msgspec.UNSET}
        return self._select_keys(given, value, shape)

    def _select_struct(self, value: msgspec.Struct, shape: Shape) -> object:
        """Keep its own options, such as renamed fields and a tag."""
        find_shape = _map_keys(value, shape)
        selected = copy.copy(value)
        for name in value.__struct_fields__:
            found = find_shape(name)
            if found is None:
                field: object = None if value.__struct_config__.array_like else msgspec.UNSET
            elif (
                not isinstance(field := getattr(value, name), set | frozenset) or field
            ):  # `omit_defaults` needs its type
                field = self.select(field, found)
            msgspec.structs.force_setattr(selected, name, field)
        return selected

    def _read_attributes(self, row: object, model: Model, names: Iterable[str]) -> dict[str, Any]:
        """Return the named attributes that can be read without a query."""
        visit = id(row), model
        is_cycle = visit in self._open
        self._open.add(visit)
        selected = {}
        for name, value in rows.read_loaded(row, names):
            shape = model.fields[name]
            if isinstance(value, Exception):
                self._warn_of_omission(row, name, f"reading it failed with {value!r:.200}")
            elif value is rows.UNLOADED:
                self._warn_of_omission(row, name, _NOT_LOADED)
            elif not rows.has_rows(value):
                selected[name] = self.select(value, shape)
            elif not _has_model(shape):
                self._warn_of_omission(row, name, "its annotation names no model for its rows")
            elif not is_cycle:
                selected[name] = self.select(value, shape)
        if not is_cycle:
            self._open.remove(visit)
        return selected

    def _dump(self, value: Any, shape: Shape) -> object:
        computed = set(type(value).model_computed_fields)
        if not computed:
            return to_builtins(value)
        model = _choose_model(value, shape)
        excluded = computed - model.fields.keys() if model else set()
        if rows.is_row(value):
            for name, field in rows.read_loaded(value, computed - excluded):
                if field is rows.UNLOADED:
                    self._warn_of_omission(value, name, "it needs data that is not loaded")
                    excluded.add(name)
        if not excluded:
            return to_builtins(value)
        return value.model_dump(mode="json", exclude=excluded)

    def _prune(self, dumped: Any, original: Any, shape: Shape) -> object:
        """Filter what an object's serializer has returned. ``original`` supplies the classes."""
        if type(dumped) in _SCALARS:
            return dumped
        is_flat = type(dumped) is dict and _SCALARS.issuperset(map(type, dumped.values()))
        if shape is ANY and is_flat and not rows.is_row(original):
            return dumped
        if getattr(type(original), "__pydantic_root_model__", False):
            original = original.root
        if isinstance(dumped, list):
            if not isinstance(original, _COLLECTIONS) or len(original) != len(dumped):
                original = dumped
            return [*map(self._prune, dumped, original, _list_item_shapes(len(dumped), shape))]
        if not isinstance(dumped, dict):
            return dumped
        if isinstance(original, Mapping) and len(original) == len(dumped):
            parts = dict(zip(dumped, original.values(), strict=True))
            names: Mapping[str, str] = {}
        elif isinstance(original, (Mapping, *_COLLECTIONS, *_SCALARS)):
            original, parts, names = dumped, dumped, {}
        else:
            cls: type = type(original)
            names = _map_aliases(cls)
            attributes = getattr(original, "__dict__", {})  # which never loads anything
            parts = {key: attributes.get(names.get(key, key), dumped[key]) for key in dumped}
        find_shape = _map_keys(original, shape)
        # The annotation's own class has chosen whatever its serializers return.
        own_keys = (
            ANY if any(type(original) is model.cls for model in _list_models(shape)) else None
        )
        pruned = {
            key: self._prune(value, parts[key], found)
            for key, value in dumped.items()
            if (found := find_shape(names.get(key, key)) or own_keys) is not None
        }
        return self._finish_row(pruned, original, shape) if rows.is_row(original) else pruned

    def _finish_row(self, columns: dict[str, Any], row: object, shape: Shape) -> object:
        """Give a serialized row exactly the relationships that its annotation names."""
        # Their order varies between processes, which would give equal results different digests.
        declared = [name for name in getattr(type(row), "model_fields", ()) if name in columns]
        keys = [key for key in [*declared, *columns] if not rows.is_relationship(row, key)]
        columns = {key: columns[key] for key in keys}
        if (model := _choose_model(row, shape)) is None:
            self._warn_of_columns(row, columns)
            return columns
        # The unloaded ones are read only to be logged.
        missing = [
            name
            for name in model.fields
            if rows.is_relationship(row, name) or rows.is_unloaded(row, name)
        ]
        return columns | self._read_attributes(row, model, missing)

    def _warn_of_columns(self, row: object, names: Iterable[str]) -> None:
        if type(row) not in self._warned:
            self._warned.add(type(row))
            _LOG.warning(
                "The query %s sends these columns of %s to its viewers: %s. To choose them, give "
                "it a return annotation with a pydantic model or a dataclass that exists at run "
                "time, as in -> list[PublicMember].",
                self._name,
                type(row).__name__,
                ", ".join(names),
            )

    def _warn_of_tuple(self) -> None:
        if tuple not in self._warned:
            self._warned.add(tuple)
            _LOG.warning(
                "The query %s returns values without names where its annotation names a model, so "
                "they are all sent. Return dicts or objects.",
                self._name,
            )

    def _warn_of_omission(self, row: object, name: str, reason: str) -> None:
        if (type(row), name) not in self._warned:
            self._warned.add((type(row), name))
            field = f"{type(row).__name__}.{name}"
            _LOG.warning("The query %s leaves out %s, because %s.", self._name, field, reason)


# -- shapes ----------------------------------------------------------------------------------


def _walk(shape: Shape, list_parts: Callable[[Shape], Iterable[Shape | None]]) -> list[Shape]:
    found = [shape]
    for known in found:
        for part in list_parts(known):
            if part is not None and part not in found:
                found.append(part)
    return found


@lru_cache(maxsize=4096)
def _list_options(shape: Shape) -> list[Shape]:
    """Return the shape and the members of its unions."""
    return _walk(shape, lambda option: option.members)


@lru_cache(maxsize=4096)
def _list_models(shape: Shape) -> list[Model]:
    """Return the models that a shape names, or otherwise those inside its collections."""
    if models := [option.model for option in _list_options(shape) if option.model]:
        return models

    def list_parts(part: Shape) -> list[Shape | None]:
        return [*part.members, part.item, part.value, *(part.positions or ()), *part.keys.values()]

    return [part.model for part in _walk(shape, list_parts) if part.model]


@lru_cache(maxsize=4096)
def _unite(*shapes: Shape) -> Shape:
    return shapes[0] if len(shapes) == 1 else Shape(members=[*shapes])


def _has_model(shape: Shape) -> bool:
    return bool(_list_models(shape))


def _has_collection(shape: Shape) -> bool:
    return any(option.item or option.positions for option in _list_options(shape))


def _list_item_shapes(count: int, shape: Shape) -> Sequence[Shape]:
    options = _list_options(shape)
    items = [option.item for option in options if option.item]
    tuples = [option.positions for option in options if option.positions]
    if fitting := [positions for positions in tuples if len(positions) == count]:
        return [_unite(*shapes, *items) for shapes in zip(*fitting, strict=True)]
    items += [position for positions in tuples for position in positions]
    return [_unite(*items) if items else shape] * count


def _map_keys(owner: Any, shape: Shape) -> Callable[[Any], Shape | None]:
    """Return a function that gives the shape of each of a value's keys, or ``None`` to drop it."""
    mappings = _list_mappings(shape)
    model = _choose_model(owner, shape)
    if model is None and not mappings:
        return lambda _: ANY
    is_dict = isinstance(owner, Mapping)
    names_model = any(option.model for option in _list_options(shape))
    if model is None or (mappings and not _belongs_to(owner, model, names_model=names_model)):
        return lambda key: _unite(*(option.keys.get(key, option.value) for option in mappings))
    if is_dict and not names_model and not _fits(owner, model):
        is_envelope = any(isinstance(value, (Mapping, *_COLLECTIONS)) for value in owner.values())
        if is_envelope:  # as a decorator puts around the list that the annotation describes
            return lambda _: shape
    extra = owner if is_dict else getattr(owner, "__pydantic_extra__", None) or ()

    def find_shape(key: Any) -> Shape | None:
        name = model.aliases.get(key, key)
        if model.allows_extra and key in extra and name not in model.declared:
            return ANY
        # Another member of the union may name it.
        others = (option.keys[key] for option in mappings if key in option.keys)
        return model.fields.get(name) or next(others, None)

    return find_shape


@lru_cache(maxsize=4096)
def _list_mappings(shape: Shape) -> list[Shape]:
    """Return the options that keep every key."""
    options = _list_options(shape)
    mappings = [option for option in options if option.value]
    return [*mappings, Shape(value=ANY)] if ANY in options else mappings


def _belongs_to(value: object, model: Model, *, names_model: bool) -> bool:
    """Return whether a model applies to a value, although its annotation also allows a mapping."""
    if rows.is_row(value):
        return True
    return names_model and (isinstance(value, model.cls) or _fits(value, model))


def _choose_model(value: Any, shape: Shape) -> Model | None:
    """Return the model of a value's nearest class, or else the one that fits its fields best."""
    models = _list_models(shape)
    if len(models) <= 1:
        return models[0] if models else None
    for cls in type(value).__mro__:
        for model in models:
            if model.cls is cls:
                return model
    return max(models, key=lambda model: (_fits(value, model), len(_read_fields(value, model))))


def _fits(value: Any, model: Model) -> bool:
    fields = _read_fields(value, model)
    for name, field in fields.items():
        literals = [text for part in _list_options(model.fields[name]) for text in part.literals]
        plain = field.value if isinstance(field, Enum) else field
        allowed = [text.value if isinstance(text, Enum) else text for text in literals]
        if allowed and plain is not None and plain not in allowed:
            return False
    return bool(fields) and model.required <= fields.keys()


def _read_fields(value: Any, model: Model) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        return dict(rows.read_loaded(value, model.fields))
    fields = {model.aliases.get(key, key): field for key, field in value.items()}
    return {name: fields[name] for name in model.fields if name in fields}


# -- values ----------------------------------------------------------------------------------


@lru_cache(maxsize=1024)
def _classify(cls: Any) -> str:
    kinds = {
        "scalar": issubclass(cls, Enum | type | str | date | Decimal | UUID),
        "mapping": issubclass(cls, Mapping),
        "collection": issubclass(cls, _COLLECTIONS),
        "pydantic": is_pydantic_model(cls),
        "queryset": rows.is_queryset(cls),
        "struct": issubclass(cls, msgspec.Struct),
        "dataclass": dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__"),
    }
    return next((kind for kind, applies in kinds.items() if applies), "other")


def _list_fields(value: Any) -> list[str]:
    """Return the fields that msgspec would encode of a dataclass or an attrs class."""
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    return [field.name for field in value.__attrs_attrs__ if not field.name.startswith("_")]


@lru_cache(maxsize=1024)
def _map_aliases(cls: Any) -> dict[str, str]:
    """Return the names of the fields that a class may serialize under other keys."""
    if not is_pydantic_model(cls) or not cls.model_config.get("serialize_by_alias"):
        return {}
    aliases = {field.serialization_alias: name for name, field in cls.model_fields.items()}
    return aliases | {field.alias: name for name, field in cls.model_computed_fields.items()}


def _convert(value: Any) -> object:
    if rows.is_lazy_text(type(value)):
        return str(value)
    raise TypeError(
        f"A query's result cannot contain a {type(value).__name__}. Return dicts, lists, scalars, "
        "dataclasses or pydantic models. For an ORM's instances, name the fields that viewers may "
        "see in a return annotation, as in -> list[PublicMember]."
    )
