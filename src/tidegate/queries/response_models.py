"""Checks a query's ``response_model`` when it is declared. `validation` applies it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from tidegate.errors import ConfigError


@dataclass(frozen=True, slots=True, eq=False)
class ResponseModel:
    """The ``response_model`` of one declaration. Two declarations never share their results.

    Attributes:
        annotation: the type that the application has passed.
        adapter: pydantic's ``TypeAdapter`` for it.
        by_alias: whether keys are the fields' aliases instead of their names. ``None`` if the
            application has not said, which sends aliases too.
    """

    annotation: Any
    adapter: Any
    by_alias: bool | None


def build_response_model(annotation: Any, *, by_alias: bool | None) -> ResponseModel:
    """Let pydantic compile a type.

    Raises:
        ConfigError: pydantic 2 is missing, or does not support the type.
    """
    try:
        from pydantic import TypeAdapter  # noqa: PLC0415 - an optional dependency
    except ImportError:
        raise ConfigError(
            'A query\'s response_model needs pydantic 2. Run: pip install "pydantic>=2"'
        ) from None
    advice = "Pass a type that pydantic supports, as in response_model=list[PublicMember]."
    if isinstance(annotation, str | list | tuple | set | dict | frozendict):
        raise ConfigError(
            f"The query's response_model is {annotation!r:.80}, which is not a type. {advice}"
        )
    try:
        adapter = TypeAdapter(annotation)
    except Exception as error:
        reason = str(error).partition("\n")[0].partition(". ")[0].rstrip(".")
        raise ConfigError(
            f"pydantic cannot use {annotation!r:.80} as the query's response_model: {reason}. "
            f"{advice}"
        ) from error
    return ResponseModel(annotation, adapter, by_alias)
