"""Reads a function's return annotation as a `Shape`: the fields that its result may contain."""

from __future__ import annotations

import builtins
import dataclasses
import functools
import inspect
import re
import sys
import typing
from collections import ChainMap
from collections.abc import Awaitable, Iterable, Mapping, Sized
from contextlib import suppress
from types import GenericAlias, SimpleNamespace, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple, get_args, get_origin

import msgspec
import sqlalchemy as sa

from tidegate._internal.annotations import read_annotations, read_signature
from tidegate.queries.errors import ResultError
from tidegate.queries.serialization.annotation_filter import hooks
from tidegate.queries.serialization.annotation_filter.pydantic_check import check_pydantic
from tidegate.queries.serialization.annotation_filter.shapes import (
    ANY,
    Model,
    Shape,
    Spellings,
    list_members,
)

if TYPE_CHECKING:
    from collections.abc import Callable

_QUALIFIERS: Final = ("Final", "Required", "NotRequired", "ReadOnly")
_MAX_DEPTH: Final = 100
"""Ends a generic class that refers to itself with ever longer arguments."""

_FIELDLESS_PACKAGES: Final = ("builtins", "collections", "typing", "sqlalchemy")
"""Nobody names one of their classes to choose fields."""


def read_return_shape(function: Callable[..., Any]) -> tuple[Shape, list[str]]:
    """Return the shape of a function's result, and the unresolved names, which count as `ANY`.

    Raises:
        ResultError: a library has changed, so that a model might not hide what it should.
    """
    annotation = read_signature(function).return_annotation
    inner: Any = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    names = dict(getattr(inner, "__globals__", None) or _get_module_names(inner))
    if inspect.isfunction(inner):
        for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                names[name] = cell.cell_contents
    reader = _Reader()
    shape = reader.read(annotation, _Scope(names, {}))
    if reader.has_models:
        check_pydantic()
    if reader.unreadable:
        raise ResultError(
            "its return annotation might not hide a value, because Tidegate cannot read the model "
            f"{reader.unreadable[0]}. Upgrade Tidegate, or pass response_model"
        )
    return shape, reader.unresolved


def read_shape(annotation: object) -> Shape:
    """Return the shape of a type that belongs to no function."""
    return _Reader().read(annotation, _Scope({}, {}))


class _Scope(NamedTuple):
    """What the names in a string annotation, and the type variables, stand for."""

    names: Mapping[str, Any]
    variables: Mapping[object, Shape]


class _Unresolved:
    """The base of a stand-in for a missing name."""

    def __class_getitem__(cls, arguments: Any) -> Any:
        return GenericAlias(cls, arguments)


class _Names(ChainMap[str, Any]):
    """The names for one string annotation. It collects those that are missing."""

    def __init__(self, names: Any) -> None:
        super().__init__(names, vars(builtins))
        self.missing: list[str] = []

    def __missing__(self, name: str) -> Any:
        """Stand in for an import under ``TYPE_CHECKING``, which is often just ``Sequence``."""
        if hasattr(typing, name):
            return getattr(typing, name)
        self.missing.append(name)
        return type(name, (_Unresolved,), {})


class _Reader:
    """Reads one annotation.

    Attributes:
        unresolved: the names and expressions that it could not evaluate.
        has_models: it has met a class with fields.
        unreadable: the models that lack an attribute of their library, each with that attribute.
    """

    def __init__(self) -> None:
        # Each is added before its parts are read, because they may refer to it.
        self._named: dict[object, Shape] = {}
        self._scopes: list[_Scope] = []  # kept, because those keys contain their ids
        self._depth = 0  # the nested calls of `read`
        self.unresolved: list[str] = []
        self.has_models = False
        self.unreadable: list[str] = []

    def read(self, annotation: Any, scope: _Scope) -> Shape:
        if self._depth > _MAX_DEPTH:
            return ANY
        self._depth += 1
        try:
            return self._read(annotation, scope)
        except Exception:  # noqa: BLE001 - an annotation can be any expression
            self.unresolved.append(f"{annotation!s:.80}")
            return ANY
        finally:
            self._depth -= 1

    def _read(self, annotation: Any, scope: _Scope) -> Shape:
        if isinstance(annotation, typing.ForwardRef):
            annotation = annotation.__forward_arg__
        if isinstance(annotation, str):
            return self._read_string(annotation, scope)
        if isinstance(annotation, typing.TypeVar):
            return scope.variables.get(annotation) or self.read(_get_limit(annotation), scope)
        if isinstance(annotation, typing.NewType):
            return self.read(annotation.__supertype__, scope)
        return self._read_type(annotation, scope)

    def _read_type(self, annotation: Any, scope: _Scope) -> Shape:
        origin = get_origin(annotation) or annotation
        arguments = get_args(annotation)
        if origin is Literal:
            return Shape(annotation, literals=arguments)
        if origin is Annotated:
            return self._read_annotated(annotation, scope)
        if arguments and _is_qualifier(origin):
            return self.read(arguments[0], scope)
        shapes = [self.read(argument, scope) for argument in arguments if argument is not ...]
        annotation = _resolve(annotation, scope)
        if origin in (typing.Union, UnionType):
            return Shape(annotation, members=shapes)
        if origin is tuple and arguments and ... not in arguments:
            return Shape(annotation, positions=shapes)
        return self._read_class(origin, shapes, annotation)

    def _read_string(self, text: str, scope: _Scope) -> Shape:
        key = text, id(scope.names), *scope.variables.values()
        if key not in self._named:
            names = _Names(scope.names)
            annotation = eval(text, {}, names)  # noqa: S307 - as typing.get_type_hints does
            # With arguments, as in ``QuerySet[Public]``, a missing name may still filter.
            self.unresolved += [name for name in names.missing if f"{name}[" not in text]
            shape = Shape(_resolve(annotation, scope))
            self._named[key] = shape
            self._scopes.append(scope)
            shape.members.append(self.read(annotation, scope))
        return self._named[key]

    def _read_annotated(self, annotation: Any, scope: _Scope) -> Shape:
        inner, *markers = get_args(annotation)
        shape = Shape(_resolve(annotation, scope))
        shape.field_infos = [marker for marker in markers if hooks.is_field_info(marker)]
        if any(map(hooks.is_hook, markers)):
            shape.has_hooks = True
            shape.hooked = self.read(inner, scope)
        else:
            shape.members.append(self.read(inner, scope))
        return shape

    def _read_class(self, cls: Any, arguments: list[Shape], annotation: Any) -> Shape:
        if _says_nothing(cls, arguments):
            return ANY
        key = cls, *arguments
        if key in self._named:
            return self._named[key]
        shape = Shape(annotation)
        self._named[key] = shape
        parameters = getattr(cls, "__type_params__", ()) or getattr(cls, "__parameters__", ())
        variables = dict(zip(parameters, arguments, strict=False))
        if type(cls).__name__ == "TypeAliasType":
            scope = _Scope(_get_module_names(cls), variables)
            shape.members.append(self.read(cls.__value__, scope))
        elif not isinstance(cls, type) or cls in (str, bytes):
            pass
        elif _has_named_fields(cls):
            self._read_class_with_fields(shape, cls, variables)
        elif hooks.is_hook(cls):
            shape.has_hooks = True
        else:
            self._read_container(shape, cls, arguments, variables)
        return shape

    def _read_class_with_fields(
        self, shape: Shape, cls: type, variables: dict[object, Shape]
    ) -> None:
        self.has_models = True
        try:
            if hooks.is_root_model(cls):
                self._read_root_model(shape, cls, variables)
            else:
                shape.model = Model(cls, shape.annotation)
                self._read_model(shape.model, variables)
        except AttributeError as error:
            self.unreadable.append(f"{cls.__name__} ({error})")

    def _read_root_model(self, shape: Shape, cls: Any, variables: dict[object, Shape]) -> None:
        info = cls.model_fields["root"]
        root = self.read(info.annotation, _Scope(_list_class_names(cls), variables))
        if hooks.has_class_hooks(cls) or hooks.is_hook(info):
            shape.has_hooks = True
            shape.hooked = root
        else:
            shape.members.append(root)

    def _read_container(
        self, shape: Shape, cls: type, arguments: list[Shape], variables: dict[object, Shape]
    ) -> None:
        last = arguments[-1] if arguments else ANY
        is_fieldless = cls.__module__.partition(".")[0] in _FIELDLESS_PACKAGES
        bases = [
            base
            for base in vars(cls).get("__orig_bases__", ())
            if get_origin(base) not in (typing.Generic, typing.Protocol)
        ]
        if issubclass(cls, _Unresolved):
            shape.item = last
            shape.opaque_name = cls.__name__
        elif issubclass(cls, tuple) and hasattr(cls, "_fields"):
            attributes = self._read_attributes(cls, variables)
            shape.positions = [attributes.get(name, ANY) for name in cls._fields]
        elif bases and not arguments:
            scope = _Scope(_list_class_names(cls), variables)
            shape.members += [self.read(base, scope) for base in bases]
        elif issubclass(cls, Mapping):
            shape.value = last
            if len(arguments) > 1:
                shape.has_hooks = any(key.has_hooks for key in list_members(arguments[0]))
        elif issubclass(cls, Awaitable):
            shape.members.append(last)
        # A DRF serializer is iterable too, but has no length.
        elif issubclass(cls, Iterable) and (arguments or is_fieldless or issubclass(cls, Sized)):
            shape.item = last
        elif not is_fieldless:
            shape.opaque_name = cls.__name__

    def _read_model(self, model: Model, variables: dict[object, Shape]) -> None:
        cls: Any = model.cls
        model.has_hooks = hooks.has_class_hooks(cls)
        model.allows_extra = hooks.get_config(cls).get("extra") == "allow"
        if hooks.has_pydantic_fields(cls):
            self._read_pydantic_fields(model, variables)
            return
        attributes = self._read_attributes(cls, variables)
        if dataclasses.is_dataclass(cls):
            _add_dataclass_fields(model, attributes)
        elif issubclass(cls, msgspec.Struct):
            _add_struct_fields(model, attributes)
        elif hasattr(cls, "__attrs_attrs__"):
            _add_attrs_fields(model, attributes)
        else:
            _add_typed_keys(model, attributes)

    def _read_pydantic_fields(self, model: Model, variables: dict[object, Shape]) -> None:
        scope = _Scope(_list_class_names(model.cls), variables)
        fields = hooks.get_pydantic_fields(model.cls)
        model.declared.update(fields)
        for name, info in fields.items():
            shape = ANY if info.exclude is True else self.read(info.annotation, scope)
            _add_field(model, name, shape, is_required=info.is_required(), info=info)
        for name, computed in hooks.get_computed_fields(model.cls).items():
            getter = getattr(computed.wrapped_property, "fget", None)
            returned = read_annotations(getter).get("return", Any)
            model.declared.add(name)
            model.fields[name] = self.read(returned, scope)
            model.spellings[name] = Spellings(
                frozenset({name, computed.alias or name}), frozenset()
            )
            if computed.alias:
                model.aliases[computed.alias] = name

    def _read_attributes(self, cls: type, variables: dict[object, Shape]) -> dict[str, Shape]:
        """Read each annotation by itself, so that an unresolvable one affects no other."""
        variables = dict(variables)
        shapes = {}
        is_dataclass = dataclasses.is_dataclass(cls)
        for base in cls.__mro__:
            scope = _Scope(_list_class_names(base), variables)
            for parent in vars(base).get("__orig_bases__", ()):
                parameters = getattr(get_origin(parent), "__parameters__", ())
                for parameter, argument in zip(parameters, get_args(parent), strict=False):
                    variables[parameter] = self.read(argument, scope)
            for name, annotation in read_annotations(base).items():
                if name in shapes or _is_orm_or_class_attribute(annotation):
                    continue
                if is_dataclass and name not in cls.__dataclass_fields__:  # type: ignore[attr-defined]
                    continue
                # A TypedDict has copied its bases' annotations, which may be from another module.
                module = None
                if isinstance(annotation, typing.ForwardRef):
                    module = sys.modules.get(annotation.__forward_module__ or "")
                if module is None or module.__name__ == base.__module__:
                    shapes[name] = self.read(annotation, scope)
                else:
                    shapes[name] = self.read(annotation, _Scope(vars(module), variables))
        return shapes


# -- fields ----------------------------------------------------------------------------------


def _add_dataclass_fields(model: Model, attributes: dict[str, Shape]) -> None:
    # A table's own class does not choose its relationships: they lead to whole rows.
    relationships = getattr(sa.inspect(model.cls, raiseerr=False), "relationships", ())
    for field in dataclasses.fields(model.cls):
        if field.name in relationships:
            continue
        is_required = (
            field.default is dataclasses.MISSING and field.default_factory is dataclasses.MISSING
        )
        info = field.default if hooks.is_field_info(field.default) else None
        shape = attributes.get(field.name, ANY)
        _add_field(model, field.name, shape, is_required=is_required, info=info)


def _add_struct_fields(model: Model, attributes: dict[str, Shape]) -> None:
    cls: Any = model.cls
    names = cls.__struct_fields__
    required = names[: len(names) - len(cls.__struct_defaults__)]
    for name, key in zip(names, cls.__struct_encode_fields__, strict=True):
        _add_field(model, name, attributes.get(name, ANY), is_required=name in required)
        if key not in names:
            model.aliases[key] = name
    config = cls.__struct_config__
    if config.tag_field is not None:
        _add_field(model, config.tag_field, Shape(literals=(config.tag,)), is_required=False)


def _add_attrs_fields(model: Model, attributes: dict[str, Shape]) -> None:
    no_default = sys.modules["attr"].NOTHING
    for field in model.cls.__attrs_attrs__:  # type: ignore[attr-defined]
        if not field.name.startswith("_"):
            shape = attributes.get(field.name, ANY)
            _add_field(model, field.name, shape, is_required=field.default is no_default)


def _add_typed_keys(model: Model, attributes: dict[str, Shape]) -> None:
    cls: Any = model.cls
    for name in [*attributes, *cls.__required_keys__, *cls.__optional_keys__]:
        if name not in model.declared:
            # Python does not look inside a string annotation.
            is_optional = "NotRequired[" in str(read_annotations(cls).get(name))
            is_required = name in cls.__required_keys__ and not is_optional
            _add_field(model, name, attributes.get(name, ANY), is_required=is_required)
    extra_items = getattr(cls, "__extra_items__", None)
    if extra_items in (Any, object):
        model.allows_extra = True
    elif isinstance(extra_items, type) or get_origin(extra_items):
        model.has_hooks = True  # only pydantic applies their type


def _add_field(
    model: Model, name: str, shape: Shape, *, is_required: bool, info: Any = None
) -> None:
    """Add a field with the options of its ``Field(...)``, which may also be in its annotation."""
    infos = [found for member in list_members(shape) for found in member.field_infos]
    if info is not None:
        infos.append(info)
    model.declared.add(name)
    for options in infos:
        if getattr(options, "exclude_if", None) or hooks.is_hook(options):
            model.has_hooks = True
        _add_aliases(model, name, options)
    if any(options.exclude is True for options in infos):
        model.spellings.pop(name, None)
        return
    model.fields[name] = shape
    if is_required:
        model.required.add(name)


def _add_aliases(model: Model, name: str, info: Any) -> None:
    keys = {name}
    for alias in info.alias, info.validation_alias, info.serialization_alias:
        if isinstance(alias, str) and alias not in model.declared:
            model.aliases[alias] = name
            keys.add(alias)
    source = info.validation_alias or info.alias or name
    if not isinstance(source, str):  # an AliasPath or AliasChoices
        model.has_hooks = True
        for path in getattr(source, "choices", [source]):
            model.source_keys.update(map(str, getattr(path, "path", [path])))
    elif _ignore_spelling(source) != _ignore_spelling(name):
        model.has_hooks = True
        model.source_keys.add(source)
    elif len(keys) > 1:
        config = hooks.get_config(model.cls)
        accepts_names = config.get("populate_by_name") or config.get("validate_by_name")
        accepted = {source, name} if accepts_names else {source}
        model.spellings[name] = Spellings(frozenset(keys), frozenset(accepted))


def _ignore_spelling(name: str) -> str:
    """Return the same for ``first_name``, ``firstName`` and ``first-name``."""
    return re.sub(r"(?<=[^_-])[_-]", "", name).lower()


# -- types -----------------------------------------------------------------------------------


def _says_nothing(cls: Any, arguments: list[Shape]) -> bool:
    if cls in (Any, object, inspect.Signature.empty) or isinstance(cls, list):
        return True
    if isinstance(cls, type):
        return issubclass(cls, _Unresolved) and not arguments
    return cls is getattr(sys.modules.get("pydantic.types"), "JsonValue", Any)


def _is_qualifier(origin: object) -> bool:
    """Return whether a form such as ``Required[...]`` stands for the type inside it."""
    modules = [typing, sys.modules.get("typing_extensions")]
    return any(origin is getattr(module, name, None) for module in modules for name in _QUALIFIERS)


def _has_named_fields(cls: type) -> bool:
    if hooks.is_pydantic_model(cls) or issubclass(cls, msgspec.Struct):
        return True
    if dataclasses.is_dataclass(cls):
        return True
    return hasattr(cls, "__required_keys__") or hasattr(cls, "__attrs_attrs__")


def _is_orm_or_class_attribute(annotation: object) -> bool:
    """Such annotations choose no fields, and often have names that are not imported."""
    return re.match(r"[\w.]*(Mapped|ClassVar)\[", str(annotation)) is not None


def _get_limit(variable: typing.TypeVar) -> object:
    """Return what an unbound type variable stands for."""
    if variable.has_default():
        return variable.__default__
    if variable.__constraints__:
        return typing.Union[variable.__constraints__]  # noqa: UP007 - built at run time
    return variable.__bound__ or Any


def _resolve(annotation: Any, scope: _Scope) -> Any:
    """Replace the strings and type variables in a type, because pydantic lacks their scope."""
    if get_origin(annotation) is None:
        return annotation
    with suppress(Exception):  # pydantic then rejects the type, if it is ever needed
        holder = SimpleNamespace(__annotations__={"type": annotation})
        annotation = typing.get_type_hints(holder, {}, scope.names, include_extras=True)["type"]
        variables = getattr(annotation, "__parameters__", ())
        if variables:
            known = {variable: shape.annotation for variable, shape in scope.variables.items()}
            annotation = annotation[tuple(known.get(variable, variable) for variable in variables)]
    return annotation


def _get_module_names(owner: object) -> Mapping[str, Any]:
    module = sys.modules.get(getattr(owner, "__module__", ""))
    return vars(module) if module else {}


def _list_class_names(cls: type) -> Mapping[str, Any]:
    nested = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    return {**_get_module_names(cls), **nested, cls.__name__: cls}
