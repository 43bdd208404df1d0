"""Reads the signatures and annotations of an application's functions and classes.

An annotation may name a later class or a ``TYPE_CHECKING`` import without quotes. Reading it
evaluates it, which then fails. These functions return such an annotation as a string, as
``from __future__ import annotations`` would. The other annotations keep their values.
"""

from __future__ import annotations

import inspect
from annotationlib import Format, get_annotations
from typing import TYPE_CHECKING, Any, ForwardRef, get_args

if TYPE_CHECKING:
    from collections.abc import Callable


def read_signature(
    function: Callable[..., Any], *, follow_wrapped: bool = True
) -> inspect.Signature:
    """Like `inspect.signature`, including its errors for an object without a signature."""
    try:
        return inspect.signature(function, follow_wrapped=follow_wrapped)
    except Exception:  # noqa: BLE001 - an annotation can be any expression
        values, texts = (
            inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=form)
            for form in (Format.FORWARDREF, Format.STRING)
        )
        parameters = [
            texts.parameters[name] if _is_unresolved(parameter.annotation) else parameter
            for name, parameter in values.parameters.items()
        ]
        returns = texts if _is_unresolved(values.return_annotation) else values
        return returns.replace(parameters=parameters)


def read_annotations(owner: Any) -> dict[str, Any]:
    """Return a function's annotations, or a class's own. Any other object may have none."""
    try:
        if isinstance(owner, type):
            return inspect.get_annotations(owner)
        given = getattr(owner, "__annotations__", None)
    except Exception:  # noqa: BLE001 - an annotation can be any expression
        values = get_annotations(owner, format=Format.FORWARDREF)
        texts = get_annotations(owner, format=Format.STRING)
        return {
            name: texts[name] if _is_unresolved(value) else value for name, value in values.items()
        }
    return dict(given) if isinstance(given, dict) else {}


def _is_unresolved(annotation: object) -> bool:
    return isinstance(annotation, ForwardRef) or any(map(_is_unresolved, get_args(annotation)))
