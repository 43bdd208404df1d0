"""Encodes a function's result, without what its return annotation leaves out or hides.

`_Walker.select` is the only way through a result. A plain model only removes fields: what stays has
the name and the value that it would have without it. Where a model has hooks that can hide a value,
pydantic produces the values or the query fails.

Where a value does not fit its annotation, such as one row in place of a list, the annotation's
models still apply to what it contains.

These rules are frozen. Answer a further case with an error or a warning that names
``response_model``, not with another rule.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import lru_cache
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final, get_origin

import msgspec

from tidegate.queries.declaration import get_name
from tidegate.queries.errors import MissingRequestError, ResultError
from tidegate.queries.serialization import ninja, rows
from tidegate.queries.serialization.annotation_filter import hooks, values
from tidegate.queries.serialization.annotation_filter.annotations import read_return_shape
from tidegate.queries.serialization.annotation_filter.key_names import restore_keys
from tidegate.queries.serialization.annotation_filter.selection import (
    Selection,
    allows_own_envelope,
    build_model_shape,
    choose_model,
    has_any_field,
    has_hooks,
    is_container,
    is_envelope,
    needs_pydantic,
    select_keys,
)
from tidegate.queries.serialization.annotation_filter.shapes import (
    ANY,
    Model,
    Shape,
    list_item_shapes,
    list_members,
    summarize,
)
from tidegate.queries.serialization.annotation_filter.values import (
    SCALARS,
    Dumped,
    FieldReader,
    Kind,
    classify,
)
from tidegate.queries.serialization.validation import Schema, build_schema

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

_LOG: Final = logging.getLogger("tidegate.live")
_UNFILTERED: Final = "unfiltered"


def encode_annotated(function: Callable[..., Any], result: object) -> bytes:
    """Return the JSON of what a function has returned, on one line."""
    shape, warnings = _inspect_function(function)
    walker = _Walker(result, shape, warnings, is_decorated=hasattr(function, "__wrapped__"))
    # Only a `msgspec.Raw` can contain line breaks, which would end the frame.
    return values.encode(walker.select(result, shape)).translate(None, b"\r\n")


@lru_cache(maxsize=1024)
def _inspect_function(function: Callable[..., Any]) -> tuple[Shape, _Warnings]:
    """Read its annotation at the first evaluation, when later classes are defined."""
    shape, unresolved = read_return_shape(function)
    warnings = _Warnings(get_name(function))
    if unresolved:
        warnings.warn_of_unresolved(list(dict.fromkeys(unresolved)))
    return shape, warnings


class _Walker:
    """Filters one result."""

    def __init__(
        self, result: object, shape: Shape, warnings: _Warnings, *, is_decorated: bool
    ) -> None:
        self._result = result
        self._result_shape = shape
        self._warnings = warnings
        self._is_decorated = is_decorated
        self._reader = FieldReader(warnings.warn_of_omission)
        # The values whose fields are being filtered. A relationship can lead back to one of them.
        self._open: set[tuple[int, Model | None]] = set()
        # Set while the nearest value with fields is an envelope, whose own values fit no model.
        self._envelope_shape: Shape | None = None

    def select(self, value: Any, shape: Shape) -> object:
        """Return what may be sent of a value."""
        if type(value) in SCALARS and summarize(shape).is_plain:
            return value
        is_dumped = type(value) is Dumped
        content = value.output if is_dumped else value
        if content is None or content is msgspec.UNSET:
            return content
        if shape is ANY and (type(content) in SCALARS or values.is_flat(value)):
            return content
        kind = classify(type(content))
        is_final = is_dumped and value.is_final
        if kind is Kind.SCALAR:
            return content if is_final else self._select_scalar(content, shape)
        if summarize(shape).has_hooks and not is_final:
            return self._produce(value.original if is_dumped else value, shape)
        if kind in (Kind.COLLECTION, Kind.QUERYSET):
            return self._select_items(value, shape)
        if kind is Kind.OBJECT and not rows.is_row(value):
            return self._select_unknown(value, shape)
        return self._select_fields(value, shape)

    def _select_scalar(self, value: object, shape: Shape) -> object:
        summary = summarize(shape)
        if summary.has_hooks:
            return self._produce(value, shape)
        if summary.opaque_name and summary.has_collection:  # an unresolved generic, as Secret[str]
            self._warnings.warn_of_opaque_class(summary.opaque_name)
        # A validator may turn a scalar into its model, as when it parses JSON.
        is_hooked_model = summary.names_model and any(map(has_hooks, summary.models))
        if (is_hooked_model or summary.contains_hooks) and self._envelope_shape is None:
            return self._produce(value, shape)
        return value

    def _select_items(self, value: Any, shape: Shape) -> object:
        items, names = values.read_items(value)
        summary = summarize(shape)
        if names and summary.models and _stands_for_model(names, shape):
            return self._select_columns(items, names, shape)
        if not summary.has_collection:
            if summary.opaque_name and not summary.models:
                self._warnings.warn_of_opaque_class(summary.opaque_name)
            if summary.models and not SCALARS.isdisjoint(map(type, items)):
                self._check_unnamed_values(summary.models)
        return [*map(self.select, items, list_item_shapes(len(items), shape), strict=False)]

    def _select_columns(
        self, items: Sequence[Any], names: Sequence[str], shape: Shape
    ) -> list[object]:
        """Filter a row of columns. It stays an array, and each column keeps its position."""
        columns = dict(zip(names, items, strict=True))
        model = choose_model(columns, shape)
        assert model is not None  # noqa: S101 - the shape has models
        if any(map(model.has_key, names)) and needs_pydantic(columns, model):
            produced = self._produce_model(SimpleNamespace(**columns), model)
            if not isinstance(produced, dict):
                return [produced]
            return [produced.get(name) for name in names]
        selected = []
        for name, item in zip(names, items, strict=True):
            if name in model.fields:
                selected.append(self.select(item, model.fields[name]))
            elif rows.is_row(item):
                selected.append(self.select(item, shape))
            else:
                selected.append(None)
        return selected

    def _check_unnamed_values(self, models: list[Model]) -> None:
        for model in models:
            if has_hooks(model) or any(map(_contains_hooks, model.fields.values())):
                raise ResultError(
                    f"it returns values without names, so {model.cls.__name__} in its return "
                    "annotation cannot hide any of them. Return dicts or objects"
                )
        self._warnings.warn_of_tuple()

    def _select_unknown(self, value: Any, shape: Shape) -> object:
        """Filter an object that only the encoder may know, or whose attributes a model names."""
        if not values.chooses_fields(shape):
            return value
        try:
            decoded = msgspec.json.decode(values.encode(value))
        except TypeError:
            if rows.is_unread_result(type(value)) or rows.is_manager(type(value)):
                raise
            return self._select_fields(value, shape)
        return self.select(decoded, shape)

    def _select_fields(self, value: Any, shape: Shape) -> object:
        owner = values.get_owner(value)
        kind = classify(type(value))
        selection = self._select_keys(owner, shape)
        model = selection.model
        have_hooks_run = type(value) is Dumped and value.is_final
        if not have_hooks_run:
            if model and needs_pydantic(owner, model) and not _dumps_itself(owner, model):
                return self._produce_model(owner, model)
            if not model and _may_belong_to_hooked_model(owner, shape):
                return self._produce(owner, shape)
        if kind is Kind.PYDANTIC:
            return self.select(self._reader.dump(value, shape), shape)
        if kind is Kind.OBJECT and model is None:
            return value  # the encoder rejects it, with advice

        visit = id(owner), model
        is_cycle = visit in self._open
        fields = self._reader.read(value, selection, is_cycle=is_cycle)
        if kind is Kind.OBJECT and not fields and not rows.is_row(value):
            return value  # the encoder rejects it, with advice
        if model is None and rows.is_row(owner):
            self._warnings.warn_of_columns(owner, [field.key for field in fields])

        outer_envelope_shape = self._envelope_shape
        self._envelope_shape = shape if selection.is_envelope else None
        self._open.add(visit)
        selected = {field.key: self.select(field.value, field.shape) for field in fields}
        if not is_cycle:
            self._open.remove(visit)
        self._envelope_shape = outer_envelope_shape
        return values.rebuild_struct(value, selected) if kind is Kind.STRUCT else selected

    def _select_keys(self, owner: Any, shape: Shape) -> Selection:
        if shape is ANY:
            return Selection(others=ANY)
        summary = summarize(shape)
        if isinstance(owner, Mapping) and not has_any_field(owner, summary.models):
            envelope = self._select_envelope_keys(owner, shape)
            if envelope is not None:
                return envelope
        needs_model = rows.is_row(owner) or classify(type(owner)) is Kind.OBJECT
        selection = select_keys(owner, shape, needs_model=needs_model)
        if selection.model is None:
            if summary.opaque_name and summary.mapping_value is None:
                self._warnings.warn_of_opaque_class(summary.opaque_name)
        elif isinstance(owner, Mapping) and not summary.names_model:
            dropped = [part for key, part in owner.items() if selection.find_shape(key) is None]
            if any(map(is_container, dropped)):
                self._warnings.warn_of_false_envelope(selection.model)
        return selection

    def _select_envelope_keys(self, value: Mapping[Any, Any], shape: Shape) -> Selection | None:
        """Handle a dict that has no field of any model, if it belongs to an envelope."""
        envelope = Selection(others=shape, is_envelope=True)
        is_outermost = value is self._result and self._is_decorated
        if is_outermost and allows_own_envelope(shape) and is_envelope(value, shape):
            return envelope
        if shape is not self._envelope_shape or is_envelope(value, shape):
            return None
        # It is the envelope's own dict, such as that of its page numbers.
        if allows_own_envelope(shape):
            return envelope
        if any(map(has_hooks, summarize(shape).models)):
            return Selection()  # as for a plain model, instead of a failure
        return None

    def _produce(self, value: Any, shape: Shape) -> object:
        """Let pydantic validate and dump a value."""
        schema = _require_schema(shape)
        validated = schema.validate(value, accepts_names=True)
        return restore_keys(schema.dump(validated, exclude=set()), validated, value)

    def _produce_model(self, value: Any, model: Model) -> object:
        _check_own_hooks(value, model)
        schema = _require_schema(build_model_shape(model))
        validated = self._validate_model(value, model, schema)
        for name in _list_missed_aliases(value, validated, model):
            self._warnings.warn_of_default(model, name)
        excluded = set()
        for name, field in getattr(validated, "__dict__", {}).items():
            if type(field) in SCALARS or name not in model.fields:
                continue
            if rows.has_rows(field) and not values.chooses_fields(model.fields[name]):
                reason = "its annotation names no model for its rows"
                self._warnings.warn_of_omission(value, name, reason)
                excluded.add(name)
        return restore_keys(schema.dump(validated, excluded), validated, value)

    def _validate_model(self, value: Any, model: Model, schema: Schema) -> Any:
        is_instance = model.cls in type(value).__mro__
        if is_instance and hooks.is_ninja_schema(model.cls):
            if value is self._result and _is_bare_class(self._result_shape):
                ninja.check_whole_result(value, model.cls, schema.validate)
                return value  # the route does not validate it again either
            return _resolve_instance(value, model, schema)
        if not is_instance and not hooks.is_pydantic_model(model.cls):  # which alone reads objects
            value = dict(value) if isinstance(value, Mapping) else _read_as_dict(value, model)
        return schema.validate(value, accepts_names=True)


def _is_bare_class(shape: Shape) -> bool:
    """Return whether an annotation is like ``Post``, not ``Post | None`` or ``list[Post]``."""
    return not any(get_origin(member.annotation) for member in list_members(shape))


def _resolve_instance(value: Any, model: Model, schema: Schema) -> Any:
    """Resolve an instance of a Ninja schema again, as the route does, if it may show more."""
    if not ninja.is_resolved_as(type(value), model.cls):
        try:
            return schema.validate(value)
        except MissingRequestError:
            raise  # that resolver may hide what the subclass shows
        except ResultError:
            # The resolvers need the row, so the instance's values are the only ones.
            value = ninja.narrow(value, model.cls)
    return ninja.choose_instance(
        value, model.cls, lambda instance, *_: schema.validate(instance), ninja.Context([])
    )


def _require_schema(shape: Shape) -> Schema:
    schema = build_schema(shape)
    if schema is None:
        names = " | ".join(f"{option.annotation!r:.80}" for option in summarize(shape).options)
        raise ResultError(
            f"its return annotation has validators, serializers or secrets, but pydantic cannot "
            f"use {names}. Choose a type that it supports, such as a BaseModel"
        )
    return schema


def _contains_hooks(shape: Shape) -> bool:
    return summarize(shape).contains_hooks


def _stands_for_model(names: Sequence[str], shape: Shape) -> bool:
    """Return whether a row of columns is one value of a model, rather than a collection of them."""
    summary = summarize(shape)
    if not summary.has_collection:
        return True
    if any(option.positions for option in summary.options):
        return False
    items = list_item_shapes(1, shape)[0]
    only_models = all(option.model for option in summarize(items).options)
    return (only_models or summary.names_model) and has_any_field(names, summary.models)


def _may_belong_to_hooked_model(value: object, shape: Shape) -> bool:
    """In ``Masked | dict``, a validator can make a dict fit that lacks the model's fields."""
    summary = summarize(shape)
    if not summary.names_model or summary.mapping_value is None or not isinstance(value, Mapping):
        return False
    return has_any_field(value, filter(has_hooks, summary.models))


def _dumps_itself(value: object, model: Model) -> bool:
    """An overriding ``model_dump`` runs the class's serializers too, and may hide more."""
    return type(value) is model.cls and hooks.overrides_dump(model.cls)


def _check_own_hooks(value: object, model: Model) -> None:
    """Fail if pydantic would skip how the class of a returned instance hides the model's fields."""
    cls = type(value)
    if cls is model.cls or classify(cls) is not Kind.PYDANTIC:
        return
    if hooks.hides_more(cls, model.cls, frozenset(model.fields)):
        raise ResultError(
            f"it returns a {cls.__name__}, whose serializers or exclusions "
            f"{model.cls.__name__} in its return annotation would skip. Annotate the class that "
            "it returns, or pass response_model"
        )


def _list_missed_aliases(value: Any, validated: object, model: Model) -> list[str]:
    """Return the fields that got their default, because the value has their name but no alias."""
    given = getattr(validated, "model_fields_set", None)
    if given is None or not model.aliases or model.cls in type(value).__mro__:
        return []
    names = [
        name
        for name in hooks.list_field_names(model.cls)
        if name not in given and name in model.aliases.values()
    ]
    if isinstance(value, Mapping):
        return [name for name in names if name in value]
    return [name for name in names if rows.has_attribute(value, name)]


def _read_as_dict(value: object, model: Model) -> dict[str, object]:
    fields = dict(rows.read_loaded(value, [*model.declared, *model.aliases, *model.source_keys]))
    for name, field in fields.items():
        if field is rows.UNLOADED or isinstance(field, Exception):
            raise ResultError(
                f"{model.cls.__name__} in its return annotation needs "
                f"{type(value).__name__}.{name}, which cannot be read. Load it in the function"
            )
    return fields


class _Warnings:
    """Logs each warning about one function once. No warning contains a value."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._logged: set[object] = set()  # a key for each warning, such as the class that it names

    def warn_of_unresolved(self, names: list[str]) -> None:
        self._warn(
            _UNFILTERED,
            f"sends unfiltered values, because {', '.join(names)} in its return annotation cannot "
            "be resolved. Define or import that name at module level, outside TYPE_CHECKING",
        )

    def warn_of_opaque_class(self, name: str) -> None:
        self._warn(
            _UNFILTERED,
            f"sends unfiltered values, because it cannot read the fields of {name} in its return "
            "annotation. Pass a pydantic model as response_model, or return only what viewers "
            "may see and annotate that as a dict or list",
        )

    def warn_of_columns(self, row: object, names: list[str]) -> None:
        if _UNFILTERED not in self._logged:
            self._warn(
                type(row),
                f"sends these columns of {type(row).__name__} to its viewers: {', '.join(names)}. "
                "To choose them, pass a pydantic model, as in response_model=list[PublicMember]",
            )

    def warn_of_tuple(self) -> None:
        self._warn(
            tuple,
            "returns values without names where its annotation names a model, so they are all "
            "sent. Return dicts or objects",
        )

    def warn_of_false_envelope(self, model: Model) -> None:
        self._warn(
            model,
            "returns a dict where its annotation names a collection. The dict has a field of "
            f"{model.cls.__name__}, so its other keys are left out. If it is an envelope, "
            "describe it in response_model",
        )

    def warn_of_default(self, model: Model, name: str) -> None:
        self._warn(
            (model, name),
            f"sends the default of {model.cls.__name__}.{name}, as a route would, because its "
            "result lacks the field's alias. To read the field by its name, set "
            "populate_by_name=True in the model's config",
        )

    def warn_of_omission(self, row: object, name: str, reason: str) -> None:
        self._warn((type(row), name), f"leaves out {type(row).__name__}.{name}, because {reason}")

    def _warn(self, key: object, text: str) -> None:
        if key not in self._logged:
            self._logged.add(key)
            _LOG.warning("The query %s %s.", self._name, text)
