"""Decides which of an annotation's models applies to a value, and which of its keys stay."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from enum import Enum
from functools import lru_cache
from typing import TYPE_CHECKING, Any, NamedTuple

import sqlalchemy as sa

from tidegate.queries.errors import ResultError
from tidegate.queries.serialization import rows
from tidegate.queries.serialization.annotation_filter import hooks
from tidegate.queries.serialization.annotation_filter.shapes import (
    ANY,
    Model,
    Shape,
    summarize,
    unite,
)
from tidegate.queries.serialization.validation import build_schema

if TYPE_CHECKING:
    from collections.abc import Collection, Iterable


class Selection(NamedTuple):
    """The keys of one value that stay.

    Attributes:
        model: lets its fields through.
        others: the shape of every other key, or ``None`` if those are dropped.
        extra_keys: the value's keys that count as extra for a model that allows those.
        is_envelope: the value surrounds what the annotation describes.
    """

    model: Model | None = None
    others: Shape | None = None
    extra_keys: Collection[Any] = ()
    is_envelope: bool = False

    def find_shape(self, key: Any) -> Shape | None:
        """Return the shape of a key's value, or ``None`` to drop it."""
        if self.model is None:
            return self.others
        name = self.model.aliases.get(key, key)
        if name in self.model.fields:
            return self.model.fields[name]
        if key in self.extra_keys and name not in self.model.declared:
            return ANY
        return self.others


def select_keys(value: Any, shape: Shape, *, needs_model: bool = False) -> Selection:
    """Return which keys of a mapping or an object stay.

    With ``needs_model``, the value has no keys of its own that a mapping's annotation could keep.
    """
    summary = summarize(shape)
    mapping_value = summary.mapping_value
    if mapping_value is None and not summary.names_model and is_envelope(value, shape):
        return Selection(others=shape, is_envelope=True)
    model = choose_model(value, shape)
    if model is None:
        if mapping_value is not None:
            return Selection(others=mapping_value)
        # Hooks apply to the values of a dict that has come in place of their collection.
        return Selection(others=shape if summary.contains_hooks else ANY)
    if mapping_value is not None and not needs_model:
        is_instance = model.cls in type(value).__mro__
        if not summary.names_model or not (is_instance or _fits(value, model)):
            return Selection(others=mapping_value)
    if not model.allows_extra:
        return Selection(model)
    if isinstance(value, Mapping):
        return Selection(model, extra_keys=value)
    return Selection(model, extra_keys=hooks.get_extra_fields(value))


def is_envelope(value: object, shape: Shape) -> bool:
    """Return whether a value is a dict around what its annotation describes."""
    summary = summarize(shape)
    if not (summary.models or summary.contains_hooks) or not isinstance(value, Mapping):
        return False
    if not any(map(is_container, value.values())):
        return False
    return not has_any_field(value, summary.models)


def allows_own_envelope(shape: Shape) -> bool:
    """Return whether an envelope may surround a single value of a shape, and have dicts of its own.

    That holds for a TypedDict, an attrs class or a Struct with a required field. A pydantic model
    or a dataclass filters every dict that is not around a collection.
    """
    summary = summarize(shape)
    if summary.mapping_value is not None or not summary.models:
        return False
    for model in summary.models:
        if hooks.is_pydantic_model(model.cls) or dataclasses.is_dataclass(model.cls):
            return False
    return all(model.required for model in summary.models)


def has_any_field(keys: Collection[Any], models: Iterable[Model]) -> bool:
    """Return whether one of the keys is a field of one of the models."""
    return any(model.has_key(key) for model in models for key in keys)


def is_container(value: object) -> bool:
    """Return whether a value is a mapping or a collection."""
    if isinstance(value, Mapping | list | tuple | set | frozenset | sa.Row):
        return True
    return rows.is_queryset(type(value))


def choose_model(value: Any, shape: Shape) -> Model | None:
    """Return the model of a value's nearest class, else pydantic's choice, else the best fit."""
    models = summarize(shape).models
    if len(models) <= 1:
        return models[0] if models else None
    for cls in type(value).__mro__:
        for model in models:
            if model.cls is cls:
                return model
    candidates = _ask_pydantic(value, models) or models

    def rank(model: Model) -> tuple[bool, int]:
        return _fits(value, model), len(_read_fields(value, model))

    return max(candidates, key=rank)


def needs_pydantic(value: Any, model: Model) -> bool:
    """Return whether copying a value's fields could disclose what the model's route hides."""
    if has_hooks(model):
        return True
    if model.cls in type(value).__mro__:
        return False
    return hooks.has_post_init(model.cls) or _is_ambiguous(value, model)


@lru_cache(maxsize=4096)
def has_hooks(model: Model) -> bool:
    """Return whether pydantic must produce a model as a whole.

    The hook of a pydantic model's field may read the other fields. In any other class, which
    pydantic may not support, it applies to that field alone.
    """
    if model.has_hooks:
        return True
    if not hooks.get_pydantic_fields(model.cls):
        return False
    return any(summarize(shape).contains_hooks for shape in model.fields.values())


@lru_cache(maxsize=4096)
def build_model_shape(model: Model) -> Shape:
    """Return a shape that names only this model."""
    return Shape(model.annotation, model=model)


def _ask_pydantic(value: object, models: list[Model]) -> list[Model]:
    """Return the members of a union that pydantic may have chosen, or none if it cannot tell."""
    schema = build_schema(unite(*map(build_model_shape, models)))
    if schema is None:
        return []
    try:
        validated = schema.validate(value)
    except ResultError:
        if any(map(has_hooks, models)):
            raise  # a guess could choose the member without the mask
        return []
    if isinstance(validated, dict):
        typed_dicts = [model for model in models if issubclass(model.cls, dict)]
        exact = [
            model for model in typed_dicts if _read_fields(value, model).keys() == {*validated}
        ]
        return exact or typed_dicts
    return [model for model in models if model.cls is type(validated)]


def _is_ambiguous(value: Any, model: Model) -> bool:
    """Return whether a value has a field under a key that pydantic would not read."""
    for name, spellings in model.spellings.items():
        if isinstance(value, Mapping):
            present = {key for key in spellings.keys if key in value}
        else:
            present = {key for key in spellings.keys if rows.has_attribute(value, key)}
        if len(present) > 1:
            return True
        # A route would send the default, or compute the field.
        if present - spellings.accepted and name not in model.required:
            return True
    return False


def _fits(value: Any, model: Model) -> bool:
    fields = _read_fields(value, model)
    for name, field in fields.items():
        options = summarize(model.fields[name]).options
        allowed = [_unwrap_enum(literal) for option in options for literal in option.literals]
        if allowed and field is not None and _unwrap_enum(field) not in allowed:
            return False
    return bool(fields) and model.required <= fields.keys()


def _unwrap_enum(value: object) -> object:
    return value.value if isinstance(value, Enum) else value


def _read_fields(value: Any, model: Model) -> dict[str, Any]:
    if not isinstance(value, Mapping):
        return dict(rows.read_loaded(value, model.fields))
    fields = {model.aliases.get(key, key): field for key, field in value.items()}
    return {name: fields[name] for name in model.fields if name in fields}
