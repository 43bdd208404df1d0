"""Takes the values of a result apart: mappings, collections, rows and the objects of each library.

Nothing here decides what is private. Take a function that is annotated ``-> list[PublicUser]``, and
returns instances of the pydantic model ``User``:

`Shape`
    What the annotation says about one value: a list for the result, ``PublicUser`` for each item.
    `ANY` says nothing.
model
    A class with named fields in the annotation, here ``PublicUser``.
`Selection`
    Which keys of one value stay, and the shape of each: here the fields of ``PublicUser``.
`Dumped`
    A pydantic instance dumps itself, so that its own serializers run. The output is plain data
    that no longer shows its classes, so `Dumped` pairs each part with the object that it came from.
owner
    The object for which a selection is made. For a dumped ``User`` it is the instance, and not its
    dict. A value that was not dumped is its own owner.
row
    An instance of an ORM's model. Reading one of its attributes could run a query.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Iterable, Mapping
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from types import NoneType
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from uuid import UUID

import msgspec
import sqlalchemy as sa

from tidegate._internal.serialization import dump_json, to_builtins
from tidegate.queries.errors import ResultError, describe_exception
from tidegate.queries.serialization import rows
from tidegate.queries.serialization.annotation_filter import hooks
from tidegate.queries.serialization.annotation_filter.key_names import map_own_keys
from tidegate.queries.serialization.annotation_filter.selection import select_keys
from tidegate.queries.serialization.annotation_filter.shapes import (
    ANY,
    Shape,
    list_item_shapes,
    summarize,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.queries.serialization.annotation_filter.selection import Selection

SCALARS: Final = frozenset({NoneType, bool, int, float, str})
NOT_LOADED: Final = "it is not loaded. Load it in the function"
_COLLECTIONS: Final = (list, tuple, set, frozenset, sa.Row)


class Kind(Enum):
    """How a value is taken apart."""

    SCALAR = auto()
    COLLECTION = auto()
    QUERYSET = auto()
    MAPPING = auto()
    PYDANTIC = auto()
    STRUCT = auto()
    DATACLASS = auto()  # or an attrs class
    OBJECT = auto()  # has no list of fields, so a model must name them


class Dumped(NamedTuple):
    """A part of what a pydantic instance has dumped.

    Attributes:
        output: lists, dicts and scalars.
        original: the value behind it, which supplies the classes. It is ``output`` if unknown.
        is_final: the instance has the annotation's own class, whose hooks have therefore run.
    """

    output: Any
    original: Any
    is_final: bool


class Columns(NamedTuple):
    """A tuple of Django's ``values_list``, with the names that it lacks."""

    names: Sequence[str]
    items: Sequence[Any]


class Field(NamedTuple):
    """A field that stays, before its value is filtered."""

    key: Any
    value: Any
    shape: Shape


@hooks.cache_by_class
def classify(cls: Any) -> Kind:
    """Return how the instances of a class are taken apart."""
    scalars = (*SCALARS, Enum, type, bytes, date, time, timedelta, Decimal, UUID)
    kinds = {
        Kind.SCALAR: issubclass(cls, scalars),
        Kind.MAPPING: issubclass(cls, Mapping),
        Kind.COLLECTION: issubclass(cls, _COLLECTIONS),
        Kind.PYDANTIC: hooks.is_pydantic_model(cls),
        Kind.QUERYSET: rows.is_queryset(cls),
        Kind.STRUCT: issubclass(cls, msgspec.Struct),
        Kind.DATACLASS: dataclasses.is_dataclass(cls) or hasattr(cls, "__attrs_attrs__"),
    }
    return next((kind for kind, applies in kinds.items() if applies), Kind.OBJECT)


def is_flat(value: Any) -> bool:
    """Return whether a value is a plain dict, list or tuple of scalars."""
    if type(value) is dict:
        return SCALARS.issuperset(map(type, value.values()))
    return type(value) in (list, tuple) and SCALARS.issuperset(map(type, value))


# -- collections -----------------------------------------------------------------------------


def read_items(value: Any) -> tuple[Sequence[Any], Sequence[str] | None]:
    """Return a collection's items, and their names if it is a row of columns."""
    if type(value) is Columns:
        return value.items, value.names
    if type(value) is Dumped:
        originals = hooks.unwrap_root(value.original)
        # Items are paired by position, which fails if a serializer has changed their number.
        if not isinstance(originals, _COLLECTIONS) or len(originals) != len(value.output):
            originals = value.output
        pairs = zip(value.output, originals, strict=True)
        return [Dumped(output, original, value.is_final) for output, original in pairs], None
    if rows.is_queryset(type(value)):
        items = list(value)
        names = rows.list_columns(value)
        if items and type(items[0]) is tuple and len(items[0]) == len(names):
            items = [Columns(names, item) for item in items]
        return items, None
    return value, getattr(value, "_fields", None)


# -- values with fields ----------------------------------------------------------------------


def get_owner(value: Any) -> Any:
    """Return the object whose class and fields choose the model for a value."""
    if type(value) is not Dumped:
        return value
    original = hooks.unwrap_root(value.original)
    # A serializer may have changed the keys or the type. Only the output then describes the value.
    if isinstance(original, Mapping):
        return original if len(original) == len(value.output) else value.output
    if classify(type(original)) in (Kind.SCALAR, Kind.COLLECTION):
        return value.output
    return original


class FieldReader:
    """Reads the selected fields of one result's values, without loading anything."""

    def __init__(self, omit: Callable[[object, str, str], None]) -> None:
        self._omit = omit  # called with an object, the name of a field that is left out, and why

    def read(self, value: Any, selection: Selection, *, is_cycle: bool) -> list[Field]:
        """Return a value's fields. In a cycle, those that lead to further rows are left out."""
        owner = get_owner(value)
        is_row = rows.is_row(owner)
        kind = classify(type(value))
        if type(value) is Dumped:
            fields = _read_dumped(value, owner, selection)
            if not is_row:
                return fields
            return self._complete_row(owner, fields, selection, is_cycle=is_cycle)
        if kind is Kind.MAPPING:
            return _select(value.items(), selection)
        if kind is Kind.OBJECT and selection.model:
            names = list(selection.model.fields)
            return self._read_attributes(value, selection, names, is_cycle=is_cycle)
        if is_row:
            return self._read_dataclass_row(value, selection, is_cycle=is_cycle)
        return _select(_list_attributes(value, _list_field_names(value), selection), selection)

    def dump(self, instance: Any, shape: Shape) -> Dumped:
        """Let a pydantic instance dump itself, without the fields that will be dropped anyway."""
        cls = type(instance)
        excluded: dict[Any, Any] = {}
        # An overriding method may have its own default for `exclude`, which ours would replace.
        if shape is not ANY and not hooks.overrides_dump(cls):
            excluded = _find_dropped(instance, shape)
        computed = hooks.get_computed_fields(cls)
        is_row = rows.is_row(instance)
        if computed:
            selection = select_keys(instance, shape, needs_model=is_row)
            excluded |= {name: True for name in computed if selection.find_shape(name) is None}
        if computed and is_row:
            for name, field in rows.read_loaded(instance, computed.keys() - excluded.keys()):
                if field is rows.UNLOADED:
                    self._omit(instance, name, "it needs data that is not loaded")
                    excluded[name] = True
        is_final = any(model.cls is cls for model in summarize(shape).models)
        return Dumped(_dump_instance(instance, excluded), instance, is_final)

    def _complete_row(
        self, row: Any, columns: list[Field], selection: Selection, *, is_cycle: bool
    ) -> list[Field]:
        """Give a dumped row exactly the relationships that its model names."""
        by_key = {field.key: field for field in columns}
        # Their order varies between processes, which would give equal results different digests.
        declared = [name for name in hooks.list_field_names(type(row)) if name in by_key]
        keys = dict.fromkeys([*declared, *by_key])
        fields = [by_key[key] for key in keys if not rows.is_relationship(row, key)]
        if selection.model is None:
            if rows.is_expired(row):
                raise rows.build_unloaded_error(row)
            return fields
        # The unloaded columns are read only to be reported.
        names = [
            name
            for name in selection.model.fields
            if rows.is_relationship(row, name) or rows.is_unloaded(row, name)
        ]
        return self._read_attributes(row, selection, names, is_cycle=is_cycle, known=fields)

    def _read_dataclass_row(self, row: Any, selection: Selection, *, is_cycle: bool) -> list[Field]:
        columns = [name for name in _list_field_names(row) if not rows.is_relationship(row, name)]
        if selection.model is None:
            unloaded = [name for name in columns if rows.is_unloaded(row, name)]
            loaded = [name for name in columns if name not in unloaded]
            self._report_unloaded(row, unloaded, has_others=bool(loaded))
            return _select(_list_attributes(row, loaded, selection), selection)
        names = [name for name in columns if name in selection.model.fields]
        names += [name for name in selection.model.fields if rows.is_relationship(row, name)]
        return self._read_attributes(row, selection, names, is_cycle=is_cycle)

    def _read_attributes(
        self,
        row: object,
        selection: Selection,
        names: list[str],
        *,
        is_cycle: bool,
        known: Sequence[Field] = (),
    ) -> list[Field]:
        fields = list(known)
        unloaded = []
        for name, value in rows.read_loaded(row, names):
            shape = selection.find_shape(name) or ANY
            if isinstance(value, Exception):
                self._omit(row, name, f"reading it failed with {describe_exception(value)}")
            elif value is rows.UNLOADED:
                unloaded.append(name)
            elif type(value) in SCALARS or not rows.has_rows(value):
                fields.append(Field(name, value, shape))
            elif not chooses_fields(shape):
                self._omit(row, name, "its annotation names no model for its rows")
            elif not is_cycle:
                fields.append(Field(name, value, shape))
        self._report_unloaded(row, unloaded, has_others=bool(fields))
        return fields

    def _report_unloaded(self, row: object, names: list[str], *, has_others: bool) -> None:
        if names and (rows.is_expired(row) or not has_others):
            raise rows.build_unloaded_error(row)
        for name in names:
            self._omit(row, name, NOT_LOADED)


def chooses_fields(shape: Shape) -> bool:
    """Return whether an annotation says what to send of a row."""
    summary = summarize(shape)
    return bool(summary.models) or summary.contains_hooks


def rebuild_struct(struct: msgspec.Struct, selected: dict[str, Any]) -> msgspec.Struct:
    """Return a copy with only these fields. It keeps its options, such as its names and tag."""
    absent = None if struct.__struct_config__.array_like else msgspec.UNSET
    rebuilt = copy.copy(struct)
    for name in struct.__struct_fields__:
        original = getattr(struct, name)
        # `omit_defaults` needs the type of an empty set.
        is_empty_set = isinstance(original, set | frozenset) and not original
        if name not in selected or not is_empty_set:
            msgspec.structs.force_setattr(rebuilt, name, selected.get(name, absent))
    return rebuilt


def _select(pairs: Iterable[tuple[Any, Any]], selection: Selection) -> list[Field]:
    fields = []
    for key, value in pairs:
        shape = selection.find_shape(key)
        if shape is not None:
            fields.append(Field(key, value, shape))
    return fields


def _list_field_names(value: Any) -> list[str]:
    """Return the fields that msgspec would encode of a Struct, a dataclass or an attrs class."""
    if isinstance(value, msgspec.Struct):
        return list(value.__struct_fields__)
    if dataclasses.is_dataclass(value):
        return [field.name for field in dataclasses.fields(value)]
    return [field.name for field in value.__attrs_attrs__ if not field.name.startswith("_")]


def _list_attributes(
    value: object, names: list[str], selection: Selection
) -> list[tuple[str, object]]:
    selected = [name for name in names if selection.find_shape(name) is not None]
    pairs = [(name, getattr(value, name, msgspec.UNSET)) for name in selected]
    return [(name, attribute) for name, attribute in pairs if attribute is not msgspec.UNSET]


# -- pydantic instances ----------------------------------------------------------------------


def _read_dumped(dumped: Dumped, owner: Any, selection: Selection) -> list[Field]:
    # The output has aliases and JSON keys, but the selection knows the owner's names for them.
    if isinstance(owner, Mapping):
        names = dict(zip(dumped.output, owner, strict=True))
        originals = owner
    else:
        names = {key: name for name, key in map_own_keys(type(owner)).items()}
        originals = getattr(owner, "__dict__", {})  # which never loads anything
    # The annotation's own class has chosen whatever its serializers return.
    is_own_class = selection.model is not None and selection.model.cls is type(owner)
    fields = []
    for key, output in dumped.output.items():
        name = names.get(key, key)
        shape = selection.find_shape(name)
        if shape is None and is_own_class:
            shape = ANY
        if shape is None:
            continue
        if type(output) not in SCALARS:
            part = Dumped(output, originals.get(name, output), dumped.is_final)
            fields.append(Field(key, part, shape))
        elif dumped.is_final:
            fields.append(Field(key, output, ANY))  # its hooks have run
        else:
            fields.append(Field(key, output, shape))
    return fields


def _find_dropped(value: Any, shape: Shape) -> dict[Any, Any]:
    """Return pydantic's ``exclude`` for a value. The walker still filters the output."""
    if not summarize(shape).models:
        return {}
    dropped: dict[Any, Any] = {}
    for key, part, part_shape in _list_parts(hooks.unwrap_root(value), shape):
        if part_shape is None:
            dropped[key] = True
        elif type(part) not in SCALARS:
            inner = _find_dropped(part, part_shape)
            if inner:
                dropped[key] = inner
    return dropped


def _list_parts(value: Any, shape: Shape) -> Iterable[tuple[Any, Any, Shape | None]]:
    """Return the key, value and shape of each part that ``exclude`` can name."""
    if isinstance(value, list | tuple):
        shapes = list_item_shapes(len(value), shape)
        return zip(range(len(value)), value, shapes, strict=True)
    kind = classify(type(value))
    if kind not in (Kind.MAPPING, Kind.PYDANTIC, Kind.DATACLASS):
        return []
    if hooks.has_model_serializer(type(value)):
        return []  # it may read any field from the output of its handler
    selection = select_keys(value, shape, needs_model=rows.is_row(value))
    if kind is Kind.MAPPING:
        fields = value
    else:
        attributes = getattr(value, "__dict__", {})
        fields = {name: attributes.get(name) for name in _list_dumped_names(value)}
    return [(key, part, selection.find_shape(key)) for key, part in fields.items()]


def _list_dumped_names(value: Any) -> list[str]:
    if not hooks.is_pydantic_model(type(value)):
        return _list_field_names(value)
    return [
        *hooks.list_field_names(type(value)),
        *hooks.get_computed_fields(type(value)),
        *hooks.get_extra_fields(value),
    ]


def _dump_instance(instance: Any, excluded: dict[Any, Any]) -> object:
    try:
        if not excluded:
            return to_builtins(instance)
        try:
            return instance.model_dump(mode="json", exclude=excluded)
        except ValueError:  # pydantic rejects numpy values in untyped fields
            return instance.model_dump(mode="json", exclude=excluded, fallback=to_builtins)
    except Exception as error:  # noqa: BLE001 - its text may have values
        problem = describe_exception(error)
    raise ResultError(f"pydantic cannot encode a {type(instance).__name__} as JSON: {problem}")


# -- encoding --------------------------------------------------------------------------------


def encode(value: object) -> bytes:
    """Return the JSON of a filtered value, or raise `TypeError`."""
    return dump_json(value, fallback=_convert)


def _convert(value: Any) -> object:
    cls = type(value)
    if rows.is_lazy_text(cls):
        return str(value)
    if rows.is_unread_result(cls) or rows.is_manager(cls):
        advice = "Call .all() on it in the function."
    elif rows.is_row(value):
        advice = (
            "Name the fields that viewers may see, as in response_model=list[PublicMember] or a "
            "return annotation with such a model. The ORM's own class does not choose them."
        )
    elif rows.is_file(cls):
        advice = "Return its url, or pass a Django Ninja schema as response_model."
    elif isinstance(value, Iterable):
        advice = "Call list() on it in the function."
    else:
        advice = "Return dicts, lists, scalars, dataclasses or pydantic models."
    raise TypeError(f"A query's result cannot contain a {cls.__name__}. {advice}")
