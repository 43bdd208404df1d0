"""Recognizes the code and options with which pydantic can hide a value, without importing pydantic.

An unknown type that defines its own pydantic schema counts as such a hook. Constraints do not: they
reject a value, but never change it into another.

Only this module reads pydantic's private attributes. `pydantic_check` tests that they still work.
"""

from __future__ import annotations

import dataclasses
import sys
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, cast

from tidegate._internal.annotations import read_annotations

if TYPE_CHECKING:
    from collections.abc import Callable


_LIBRARIES: Final = ("pydantic", "sqlmodel", "ninja")
_DEPRECATED_KINDS: Final = ("validators", "root_validators")
_DECORATOR_KINDS: Final = (
    "field_validators",
    "model_validators",
    "field_serializers",
    "model_serializers",
)
_CHECKS: Final = frozenset(
    {
        "AwareDatetime",
        "NaiveDatetime",
        "PastDatetime",
        "FutureDatetime",
        "PastDate",
        "FutureDate",
        "ByteSize",
        "PaymentCardNumber",
        "PathType",
        "UuidVersion",
        "Tag",
        "SerializeAsAny",
        "SkipValidation",
        "InstanceOf",
    }
)
"""pydantic's own types and markers that hide nothing, beside those for URLs and addresses."""


def cache_by_class[FunctionT: Callable[..., Any]](function: FunctionT) -> FunctionT:
    """Cache what a function says about a class. mypy rejects a class as `lru_cache`'s argument."""
    return cast("FunctionT", lru_cache(maxsize=1024)(function))


@cache_by_class
def is_pydantic_model(cls: type) -> bool:
    """Return whether a class is a pydantic model."""
    return hasattr(cls, "model_fields") and hasattr(cls, "model_dump")


def has_pydantic_fields(cls: type) -> bool:
    """Return whether a class is a pydantic model, or has itself been made a pydantic dataclass."""
    return is_pydantic_model(cls) or "__pydantic_fields__" in vars(cls)


def inherits(cls: object, module: str, name: str) -> bool:
    """Return whether a class inherits from a library's public class, without importing that."""
    base = getattr(sys.modules.get(module), name, None)
    return isinstance(cls, type) and base in cls.__mro__


def is_ninja_schema(cls: object) -> bool:
    """Return whether a class inherits from Django Ninja's ``Schema``."""
    return inherits(cls, "ninja", "Schema")


def is_field_info(marker: object) -> bool:
    """Return whether an object is the result of pydantic's ``Field(...)``."""
    fields = sys.modules.get("pydantic.fields")
    return fields is not None and isinstance(marker, fields.FieldInfo)


def get_config(cls: type) -> dict[str, Any]:
    """Return pydantic's options for a model, a dataclass or a TypedDict."""
    for base in _list_bases(cls):
        config = getattr(base, "model_config", None) or getattr(base, "__pydantic_config__", None)
        if isinstance(config, dict):
            return config
    return {}


def get_pydantic_fields(cls: Any) -> dict[str, Any]:
    """Return the ``FieldInfo`` of each field of a pydantic model or a pydantic dataclass."""
    fields: dict[str, Any] | None = getattr(cls, "model_fields", None)
    if not fields:
        return getattr(cls, "__pydantic_fields__", {})
    return fields


@cache_by_class
def list_field_names(cls: type) -> list[str]:
    """Return the names of those fields, in their order."""
    return list(get_pydantic_fields(cls))


def unwrap_root(value: Any) -> Any:
    """Return the content of a ``RootModel``, or any other value as it is."""
    return value.root if is_root_model(type(value)) else value


@cache_by_class
def is_root_model(cls: type) -> bool:
    """Return whether a class is a ``RootModel``."""
    return is_pydantic_model(cls) and inherits(cls, "pydantic", "RootModel")


def get_extra_fields(value: Any) -> dict[str, Any]:
    """Return what a pydantic instance with ``extra="allow"`` has beside its fields."""
    if not is_pydantic_model(type(value)):
        return {}
    return value.model_extra or {}


@cache_by_class
def has_model_serializer(cls: type) -> bool:
    """Return whether a pydantic model or a pydantic dataclass has a ``model_serializer``."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    return decorators is not None and bool(decorators.model_serializers)


@cache_by_class
def get_computed_fields(cls: type) -> dict[str, Any]:
    """Return the ``ComputedFieldInfo`` of each computed field."""
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is None:
        return {}
    return {name: decorator.info for name, decorator in decorators.computed_fields.items()}


def is_hook(marker: Any) -> bool:
    """Return whether a type, or an argument of ``Annotated``, can hide a value."""
    if is_field_info(marker):
        return any(map(is_hook, [*marker.metadata, marker.discriminator]))
    if getattr(marker, "union_mode", None) == "left_to_right":
        return True
    cls = marker if isinstance(marker, type) else type(marker)
    if not hasattr(cls, "__get_pydantic_core_schema__"):
        return False
    if not cls.__module__.startswith("pydantic."):
        return True
    if cls.__name__ == "Discriminator":
        return callable(marker.discriminator)
    return cls.__module__ != "pydantic.networks" and cls.__name__ not in _CHECKS


def has_class_hooks(cls: type) -> bool:
    """Return whether a class with fields has code or options that can hide their values."""
    config = get_config(cls)
    if config.get("json_encoders") or _has_resolvers(cls):
        return True
    if any(map(_is_application_code, _list_decorated(cls))):
        return True
    if overrides(cls, "__get_pydantic_core_schema__"):
        return True
    if is_pydantic_model(cls):
        has_typed_extras = any(
            "__pydantic_extra__" in read_annotations(base)
            for base in cls.__mro__
            if _is_application_code(base)
        )
        return has_typed_extras or overrides(cls, "model_post_init") or overrides(cls, "__init__")
    # The fields of pydantic's own classes already have the generated aliases.
    return bool(config.get("alias_generator")) and not hasattr(cls, "__pydantic_fields__")


def _has_resolvers(cls: type) -> bool:
    """Return whether a Ninja schema computes a field with a method such as ``resolve_email``."""
    if not is_ninja_schema(cls):
        return False
    return any(
        name.startswith("resolve_") and callable(getattr(cls, name, None)) for name in dir(cls)
    )


def has_post_init(cls: type) -> bool:
    """Return whether a route would run a dataclass's ``__post_init__`` on the fields of a dict."""
    is_dataclass = dataclasses.is_dataclass(cls)
    return is_dataclass and hasattr(cls, "__post_init__") and "pydantic" in sys.modules


def overrides(cls: type, name: str) -> bool:
    """Return whether the application has defined a method, rather than pydantic or an ORM."""
    for base in cls.__mro__[:-1]:
        method: Any = vars(base).get(name)
        if getattr(method, "__module__", None) == "sqlalchemy.orm.instrumentation":
            method = method._sa_original_init  # noqa: SLF001 - what a table's `__init__` wraps
        if method is not None and _is_application_code(method):
            return True
    return False


@cache_by_class
def overrides_dump(cls: Any) -> bool:
    """Return whether the application has defined a class's ``model_dump``."""
    return overrides(cls, "model_dump")


@cache_by_class
def hides_more(cls: Any, other: Any, names: frozenset[str]) -> bool:
    """Return whether a pydantic model changes or excludes fields in a way that another does not."""
    shared = _list_output_hooks(other, names) if is_pydantic_model(other) else []
    return any(hook not in shared for hook in _list_output_hooks(cls, names))


def _list_output_hooks(cls: Any, names: frozenset[str]) -> list[object]:
    decorators = cls.__pydantic_decorators__
    found: list[object] = [cls.model_dump] if overrides_dump(cls) else []
    found += [decorator.func for decorator in decorators.model_serializers.values()]
    for decorator in decorators.field_serializers.values():
        if not {"*", *names}.isdisjoint(decorator.info.fields):
            found.append(getattr(decorator.func, "__func__", decorator.func))
    for name, info in cls.model_fields.items():
        if name not in names:
            continue
        if info.exclude or getattr(info, "exclude_if", None):
            found.append((name, info.exclude, getattr(info, "exclude_if", None)))
        found += [marker for marker in info.metadata if hasattr(marker, "when_used")]
    return found


def _list_decorated(cls: type) -> list[object]:
    """Return a class's validators and serializers."""
    functions: list[object] = []
    decorators = getattr(cls, "__pydantic_decorators__", None)
    if decorators is not None:
        for kind in _DEPRECATED_KINDS:
            # Their `func` is pydantic's own adapter, which would pass for a library's code.
            functions += [getattr(cls, name) for name in getattr(decorators, kind)]
        for kind in _DECORATOR_KINDS:
            functions += [decorator.func for decorator in getattr(decorators, kind).values()]
    # In other classes than its own, pydantic leaves its markers in place.
    for base in _list_bases(cls):
        for attribute in vars(base).values():
            if type(attribute).__name__ == "PydanticDescriptorProxy":
                functions.append(base)
    return functions


def _list_bases(cls: type) -> list[type]:
    """Return a class and its bases, which a TypedDict does not have in its MRO."""
    bases = list(cls.__mro__)
    if hasattr(cls, "__required_keys__"):
        for base in getattr(cls, "__orig_bases__", ()):
            origin = getattr(base, "__origin__", base)
            if isinstance(origin, type):
                bases += _list_bases(origin)
    return bases


def _is_application_code(code: object) -> bool:
    return str(getattr(code, "__module__", "")).partition(".")[0] not in _LIBRARIES
