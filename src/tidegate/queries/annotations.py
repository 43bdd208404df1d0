"""Reads a function's return annotation as a `Shape`: the fields that its result may contain."""

from __future__ import annotations

import builtins
import dataclasses
import functools
import inspect
import sys
import typing
from collections import ChainMap
from collections.abc import Awaitable, Iterable, Mapping
from contextlib import suppress
from types import NoneType, UnionType
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, NamedTuple, get_args, get_origin

import msgspec
import sqlalchemy as sa

if TYPE_CHECKING:
    from collections.abc import Callable

_QUALIFIERS: Final = (Annotated, Final, typing.Required, typing.NotRequired)
_MAX_DEPTH: Final = 100
"""Ends a generic class that refers to itself with ever longer arguments."""


@dataclasses.dataclass(slots=True, eq=False)
class Shape:
    """What an annotation says about a value. A union says several things, and `ANY` nothing.

    Attributes:
        members: the shapes of a union's members, or of what an alias stands for.
        model: the pydantic model or dataclass that it names.
        item: for a collection, the shape of its items.
        positions: for a tuple of fixed length, the shape of each item.
        value: for a mapping, the shape of its values.
        keys: for a ``TypedDict`` or a class that filters nothing itself, the shapes of its fields.
        literals: for a ``Literal``, its values, which tell the models of a union apart.
    """

    members: list[Shape] = dataclasses.field(default_factory=list)
    model: Model | None = None
    item: Shape | None = None
    positions: list[Shape] | None = None
    value: Shape | None = None
    keys: dict[str, Shape] = dataclasses.field(default_factory=dict)
    literals: tuple[object, ...] = ()


@dataclasses.dataclass(slots=True, eq=False)
class Model:
    """The fields that a pydantic model or a dataclass lets through.

    Attributes:
        cls: the class.
        fields: their shapes by name.
        aliases: their names by alias. A dict may use either as its key.
        required: the names of those without a default.
        declared: the names of all its fields, also those that it excludes.
        allows_extra: a dict's other keys stay, as pydantic's ``extra="allow"`` asks.
    """

    cls: type
    fields: dict[str, Shape] = dataclasses.field(default_factory=dict)
    aliases: dict[str, str] = dataclasses.field(default_factory=dict)
    required: set[str] = dataclasses.field(default_factory=set)
    declared: set[str] = dataclasses.field(default_factory=set)
    allows_extra: bool = False


ANY: Final = Shape()


def read_return_shape(function: Callable[..., Any]) -> Shape:
    """Return the shape of a function's result. What cannot be resolved counts as `ANY`."""
    annotation = inspect.signature(function).return_annotation
    inner: Any = inspect.unwrap(function)
    while isinstance(inner, functools.partial):
        inner = inspect.unwrap(inner.func)
    names = dict(getattr(inner, "__globals__", None) or _get_module_names(inner))
    if inspect.isfunction(inner):
        for name, cell in zip(inner.__code__.co_freevars, inner.__closure__ or (), strict=True):
            with suppress(ValueError):  # an empty cell
                names[name] = cell.cell_contents
    return _Reader().read(annotation, _Scope(names, {}))


def is_pydantic_model(cls: type) -> bool:
    """Return whether a class is a pydantic model, without importing pydantic."""
    return hasattr(cls, "model_fields") and hasattr(cls, "model_dump")


class _Scope(NamedTuple):
    """What the names in a string annotation, and the type variables, stand for."""

    names: Mapping[str, Any]
    variables: Mapping[object, Shape]


class _Names(ChainMap[str, Any]):
    def __missing__(self, name: str) -> Any:
        """Stand in for an import under ``TYPE_CHECKING``, which is often just ``Sequence``."""
        return getattr(typing, name, Any)


class _Reader:
    def __init__(self) -> None:
        # Each is added before its parts are read, because they may refer to it.
        self._named: dict[object, Shape] = {}
        self._scopes: list[_Scope] = []  # kept, because those keys contain their ids
        self._depth = 0

    def read(self, annotation: Any, scope: _Scope) -> Shape:
        if self._depth > _MAX_DEPTH:
            return ANY
        self._depth += 1
        try:
            return self._read(annotation, scope)
        except Exception:  # noqa: BLE001 - an annotation can be any expression
            return ANY
        finally:
            self._depth -= 1

    def _read(self, annotation: Any, scope: _Scope) -> Shape:
        if isinstance(annotation, typing.ForwardRef):
            annotation = annotation.__forward_arg__
        if isinstance(annotation, str):
            return self._read_string(annotation, scope)
        if isinstance(annotation, typing.TypeVar):
            return scope.variables.get(annotation) or self.read(annotation.__bound__ or Any, scope)
        if isinstance(annotation, typing.NewType):
            return self.read(annotation.__supertype__, scope)
        origin, arguments = get_origin(annotation) or annotation, get_args(annotation)
        if origin is Literal:
            return Shape(literals=arguments)
        if origin in _QUALIFIERS:
            return self.read(arguments[0], scope)
        shapes = [self.read(argument, scope) for argument in arguments if argument is not ...]
        if origin in (typing.Union, UnionType):
            return Shape(members=shapes)
        if origin is tuple and arguments and ... not in arguments:
            return Shape(positions=shapes)
        return self._read_class(origin, shapes)

    def _read_string(self, text: str, scope: _Scope) -> Shape:
        key = text, id(scope.names), *scope.variables.values()
        if key not in self._named:
            names = _Names(scope.names, vars(builtins))  # type: ignore[arg-type]
            annotation = eval(text, {}, names)  # noqa: S307 - as typing.get_type_hints does
            self._named[key] = shape = Shape()
            self._scopes.append(scope)
            shape.members.append(self.read(annotation, scope))
        return self._named[key]

    def _read_class(self, cls: Any, arguments: list[Shape]) -> Shape:
        key = cls, *arguments
        if key in self._named:
            return self._named[key]
        if cls is Any or cls is object:
            return ANY
        self._named[key] = shape = Shape()
        parameters = getattr(cls, "__type_params__", ()) or getattr(cls, "__parameters__", ())
        variables = dict(zip(parameters, arguments, strict=False))
        if type(cls).__name__ == "TypeAliasType":
            shape.members.append(
                self.read(cls.__value__, _Scope(_get_module_names(cls), variables))
            )
        elif not isinstance(cls, type) or cls in (str, bytes, NoneType):
            pass
        elif getattr(cls, "__pydantic_root_model__", False):
            root = cls.model_fields["root"].annotation  # type: ignore[attr-defined]
            shape.members.append(self.read(root, _Scope(_list_class_names(cls), variables)))
        elif is_pydantic_model(cls) or dataclasses.is_dataclass(cls):
            shape.model = Model(cls)
            self._read_model(shape.model, variables)
        elif _has_typed_keys(cls):
            shape.value, shape.keys = ANY, self._read_attributes(cls, variables)
        elif issubclass(cls, tuple) and hasattr(cls, "_fields"):
            attributes = self._read_attributes(cls, variables)
            shape.positions = [attributes.get(name, ANY) for name in cls._fields]
        elif issubclass(cls, Mapping):
            shape.value = arguments[-1] if arguments else ANY
        elif issubclass(cls, Awaitable):
            shape.members.append(arguments[-1] if arguments else ANY)
        elif issubclass(cls, Iterable):
            shape.item = arguments[-1] if arguments else ANY
        return shape

    def _read_model(self, model: Model, variables: dict[object, Shape]) -> None:
        cls: Any = model.cls
        if is_pydantic_model(cls):
            self._read_pydantic_fields(model, cls.model_fields, variables)
            scope = _Scope(_list_class_names(cls), variables)
            for name, computed in cls.model_computed_fields.items():
                hint = getattr(computed.wrapped_property, "fget", None)
                returned = getattr(hint, "__annotations__", {}).get("return", Any)
                model.fields[name] = self.read(returned, scope)
            model.allows_extra = cls.model_config.get("extra") == "allow"
        elif hasattr(cls, "__pydantic_fields__"):
            self._read_pydantic_fields(model, cls.__pydantic_fields__, variables)
        else:
            attributes = self._read_attributes(cls, variables)
            # A table's own class does not choose its relationships: they lead to whole rows.
            relationships = getattr(sa.inspect(cls, raiseerr=False), "relationships", ())
            for field in dataclasses.fields(cls):
                if field.name not in relationships:
                    model.fields[field.name] = attributes.get(field.name, ANY)
                if field.default is field.default_factory is dataclasses.MISSING:
                    model.required.add(field.name)

    def _read_pydantic_fields(
        self, model: Model, fields: Mapping[str, Any], variables: dict[object, Shape]
    ) -> None:
        scope = _Scope(_list_class_names(model.cls), variables)
        for name, field in fields.items():
            model.declared.add(name)
            for alias in field.alias, field.validation_alias, field.serialization_alias:
                if isinstance(alias, str) and alias not in fields:
                    model.aliases[alias] = name
            if field.exclude is not True:
                model.fields[name] = self.read(field.annotation, scope)
                if field.is_required():
                    model.required.add(name)

    def _read_attributes(self, cls: type, variables: dict[object, Shape]) -> dict[str, Shape]:
        """Read each annotation by itself, so that an unresolvable one affects no other."""
        variables, shapes = dict(variables), {}
        for base in cls.__mro__:
            scope = _Scope(_list_class_names(base), variables)
            for parent in vars(base).get("__orig_bases__", ()):
                parameters = getattr(get_origin(parent), "__parameters__", ())
                for parameter, argument in zip(parameters, get_args(parent), strict=False):
                    variables[parameter] = self.read(argument, scope)
            for name, annotation in _get_annotations(base).items():
                if name not in shapes:
                    shapes[name] = self.read(annotation, scope)
        return shapes


def _has_typed_keys(cls: type) -> bool:
    is_typed_dict = hasattr(cls, "__required_keys__")
    return is_typed_dict or issubclass(cls, msgspec.Struct) or hasattr(cls, "__attrs_attrs__")


def _get_annotations(cls: type) -> dict[str, Any]:
    try:
        return inspect.get_annotations(cls)
    except NameError:  # since Python 3.14, reading them evaluates them
        return {}


def _get_module_names(owner: object) -> Mapping[str, Any]:
    module = sys.modules.get(getattr(owner, "__module__", ""))
    return vars(module) if module else {}


def _list_class_names(cls: type) -> Mapping[str, Any]:
    nested = {name: value for name, value in vars(cls).items() if isinstance(value, type)}
    return {**_get_module_names(cls), **nested, cls.__name__: cls}
