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
from enum import Enum
from functools import lru_cache
from types import NoneType
from typing import TYPE_CHECKING, Any, Final

import msgspec
import sqlalchemy as sa

from tidegate._internal.serialization import dump_json, to_builtins
from tidegate.queries import rows
from tidegate.queries.annotations import ANY, Model, Shape, is_pydantic_model, read_return_shape
from tidegate.queries.declaration import get_name
from tidegate.queries.sqlalchemy import forbid_statements

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

_LOG: Final = logging.getLogger("tidegate.live")
_SCALARS: Final = frozenset({NoneType, bool, int, float, str})
_COLLECTIONS: Final = (list, tuple, set, frozenset, sa.Row)


def encode_result(function: Callable[..., Any], result: object) -> bytes:
    """Return the JSON of what a function has returned, on one line."""
    shape, warned = _inspect_function(function)
    with forbid_statements():
        selected = _Filter(get_name(function), warned).select(result, shape)
        # Only a `msgspec.Raw` can contain line breaks, which would end the frame.
        return dump_json(selected, fallback=_convert).translate(None, b"\r\n")


@lru_cache(maxsize=1024)
def _inspect_function(function: Callable[..., Any]) -> tuple[Shape, set[object]]:
    """Return its shape, and what has been logged about it. By now, later classes are defined."""
    return read_return_shape(function), set()


class _Filter:
    """Filters one result."""

    def __init__(self, name: str, warned: set[object]) -> None:
        self._name, self._warned = name, warned
        # The rows whose attributes are being read. A relationship can lead back to one of them.
        self._open: set[tuple[int, Model]] = set()

    def select(self, value: Any, shape: Shape) -> object:
        """Return what may be sent of a value."""
        cls = type(value)
        if cls in _SCALARS or isinstance(value, Enum | type):
            return value
        if isinstance(value, Mapping):
            return self._select_keys(value, value, shape)
        if isinstance(value, _COLLECTIONS):
            return self._select_items(value, shape)
        if is_pydantic_model(cls):
            return self._prune(self._dump(value, shape), value, shape)
        if rows.is_queryset(cls):
            return self._select_items(list(value), shape)
        is_row = rows.is_row(value)
        if is_row and (model := _choose_model(value, shape)):
            return self._read_attributes(value, model, model.fields)
        if isinstance(value, msgspec.Struct):
            return self._select_struct(value, shape)
        if (names := _list_fields(value)) is not None:
            return self._select_fields(value, names, shape, is_row=is_row)
        if _has_model(shape) and not _is_encodable(value):
            model = _choose_model(value, shape)
            if model and any(hasattr(value, name) for name in model.fields):
                return self._read_attributes(value, model, model.fields)
        return value

    def _select_keys(self, fields: Mapping[Any, Any], owner: object, shape: Shape) -> object:
        if shape is ANY:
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

    def _select_items(self, items: Any, shape: Shape) -> object:
        names = getattr(items, "_fields", None)
        model = None
        if names and not _has_collection(shape):
            model = _choose_model(dict(zip(names, items, strict=True)), shape)
        if names is None or model is None:
            return [*map(self.select, items, _list_item_shapes(len(items), shape))]
        selected = []  # a row of columns stays an array
        for name, item in zip(names, items, strict=True):
            if name in model.fields:
                selected.append(self.select(item, model.fields[name]))
            elif rows.is_row(item):
                selected.append(self.select(item, shape))
        return selected

    def _select_fields(
        self, value: object, names: list[str], shape: Shape, *, is_row: bool
    ) -> object:
        if is_row:
            names = [name for name in names if not rows.is_relationship(value, name)]
            names = [name for name in names if not rows.is_unloaded(value, name)]
            self._warn_of_columns(value, names)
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
            else:
                field = self.select(getattr(value, name), found)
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
                self._warn_of_omission(row, name, "it is not loaded. Load it in the function")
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
        if getattr(original, "__pydantic_root_model__", False):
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
        pruned = {
            key: self._prune(value, parts[key], found)
            for key, value in dumped.items()
            if (found := find_shape(names.get(key, key))) is not None
        }
        return self._finish_row(pruned, original, shape) if rows.is_row(original) else pruned

    def _finish_row(self, columns: dict[str, Any], row: object, shape: Shape) -> object:
        """Give a serialized row exactly the relationships that its annotation names."""
        columns = {key: columns[key] for key in columns if not rows.is_relationship(row, key)}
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
    options = _list_options(shape)
    mappings = [option for option in options if option.value]
    is_dict = isinstance(owner, Mapping)
    names_model = any(option.model for option in options)

    def find_in_mappings(key: Any) -> Shape:
        return _unite(*(option.keys.get(key, option.value) for option in mappings))

    if mappings and not names_model and not rows.is_row(owner):
        return find_in_mappings
    model = _choose_model(owner, shape)
    if model is None:
        return lambda _: ANY
    if is_dict and mappings and not _fits(owner, model):
        return find_in_mappings
    if is_dict and not names_model and not _fits(owner, model):
        # Such as a decorator's envelope around the list that the annotation describes.
        return lambda _: shape
    extra = owner if is_dict else getattr(owner, "__pydantic_extra__", None) or ()

    def find_shape(key: Any) -> Shape | None:
        name = model.aliases.get(key, key)
        if model.allows_extra and key in extra and name not in model.declared:
            return ANY
        return model.fields.get(name)

    return find_shape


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


def _list_fields(value: Any) -> list[str] | None:
    """Return the fields that msgspec would encode of a dataclass or an attrs class."""
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    if attributes := getattr(type(value), "__attrs_attrs__", None):
        return [field.name for field in attributes if not field.name.startswith("_")]
    return None


@lru_cache(maxsize=1024)
def _map_aliases(cls: Any) -> dict[str, str]:
    """Return the names of the fields that a class may serialize under other keys."""
    if not is_pydantic_model(cls) or not cls.model_config.get("serialize_by_alias"):
        return {}
    aliases = {field.serialization_alias: name for name, field in cls.model_fields.items()}
    return aliases | {field.alias: name for name, field in cls.model_computed_fields.items()}


def _is_encodable(value: object) -> bool:
    try:
        dump_json(value, fallback=_convert)
    except TypeError:
        return False
    return True


def _convert(value: Any) -> object:
    if rows.is_lazy_text(type(value)):
        return str(value)
    raise TypeError(
        f"A query's result cannot contain a {type(value).__name__}. Return dicts, lists, scalars, "
        "dataclasses or pydantic models. For an ORM's instances, name the fields that viewers may "
        "see in a return annotation, as in -> list[PublicMember]."
    )
