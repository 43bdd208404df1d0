"""Find the package's own types in a signature."""

import ast
from typing import NamedTuple
lazy from collections.abc import Iterator

import griffe
from griffe import Alias, Attribute, Class, Expr, ExprCall, ExprName, Function, Object

from scripts.reference import signatures


class NamedType(NamedTuple):
    """A class or a type alias, and the name under which a signature uses it."""

    name: str
    definition: Object


def follow_alias(member: Object | Alias) -> Object:
    return member.final_target if isinstance(member, Alias) else member


def is_type_alias(definition: Object) -> bool:
    """Recognize `Handler = Callable[...]`. A `TypeVar` differs in that its value is a call."""
    if not isinstance(definition, Attribute) or definition.parent is not definition.module:
        return False
    is_capitalized = definition.name.lstrip("_")[:1].isupper() and not definition.name.isupper()
    return is_capitalized and not isinstance(definition.value, ExprCall)


def list_annotations(definition: Object, hidden: list[str]) -> list[str | Expr | None]:
    """Return the expressions that give the types of a function, a constructor or an attribute."""
    if isinstance(definition, Class):
        if constructor := signatures.find_constructor(definition):
            return list_annotations(constructor, hidden)
        fields = signatures.list_fields(definition)
        return [field.annotation for field in fields if field.name not in hidden]
    if isinstance(definition, Function):
        parameters = signatures.omit_internal(list(definition.parameters), hidden)
        return [*(parameter.annotation for parameter in parameters), definition.returns]
    if not isinstance(definition, Attribute):
        return []
    if is_type_alias(definition):
        # The value can have forward references, which griffe resolves only in annotations.
        value = ast.parse(str(definition.value), mode="eval").body
        return [griffe.get_expression(value, definition.module, parse_strings=True)]
    if isinstance(definition.value, ExprCall):
        return [definition.annotation, definition.value.function]  # as in `self.dlq = Queue()`
    return [definition.annotation]


def find_types(definition: Object, hidden: list[str]) -> Iterator[NamedType]:
    """Yield the package's types that a definition names, except in its `hidden` arguments."""
    for annotation in list_annotations(definition, hidden):
        expression = signatures.strip_metadata(annotation or "")
        if isinstance(expression, str):
            continue
        for name in expression.iterate(flat=True):
            if not isinstance(name, ExprName):
                continue
            try:
                target = follow_alias(definition.modules_collection[name.canonical_path])
            except KeyError, griffe.AliasResolutionError:
                continue  # a builtin, or a name of another library
            if target.is_class or is_type_alias(target):
                yield NamedType(name.name, target)
