"""Tests once that `hooks` still finds what hides a value in the installed pydantic.

pydantic has no public list of a class's validators and serializers. If its private attributes
changed, a return annotation would look plain, and send what its model masks. So this module
declares samples through pydantic's public API, and asks `hooks` about them.
"""

from __future__ import annotations

import dataclasses
import sys
from functools import cache

from tidegate.queries.errors import ResultError
from tidegate.queries.serialization.annotation_filter import hooks


def check_pydantic() -> None:
    """Raise `ResultError` if the application uses a pydantic whose models could be misread."""
    version = getattr(sys.modules.get("pydantic"), "VERSION", None)
    if version is None:
        return
    problem = _find_problem()
    if problem is not None:
        raise ResultError(
            "its return annotation might not hide a value, because Tidegate cannot read the "
            f"models of pydantic {version} ({problem}). Upgrade Tidegate, or pass response_model"
        )


@cache
def _find_problem() -> str | None:
    try:
        found = _inspect_models() | _inspect_dataclasses()
    except Exception as error:  # noqa: BLE001 - a later pydantic can raise anything
        return f"{type(error).__name__}: {error}"
    missed = [feature for feature, is_found in found.items() if not is_found]
    return f"not found: {', '.join(missed)}" if missed else None


def _inspect_models() -> dict[str, bool]:
    """Return for each feature of a model whether `hooks` finds it."""
    import pydantic  # noqa: PLC0415 - an optional dependency

    class Masked(pydantic.BaseModel):
        name: str

        @pydantic.field_serializer("name")
        def mask(self, _name: str) -> str:
            return ""

    class Replaced(pydantic.BaseModel):
        @pydantic.model_serializer
        def replace(self) -> str:
            return ""

    class Validated(pydantic.BaseModel):
        name: str

        @pydantic.field_validator("name")
        @classmethod
        def mask(cls, _name: str) -> str:
            return ""

    class Computed(pydantic.BaseModel):
        @pydantic.computed_field
        def name(self) -> str:
            return ""

    return {
        "field serializers": hooks.has_class_hooks(Masked),
        "the fields of serializers": hooks.hides_more(Masked, Validated, frozenset({"name"})),
        "model serializers": hooks.has_model_serializer(Replaced),
        "validators": hooks.has_class_hooks(Validated),
        "computed fields": "name" in hooks.get_computed_fields(Computed),
        "union_mode": hooks.is_hook(pydantic.Field(union_mode="left_to_right")),
    }


def _inspect_dataclasses() -> dict[str, bool]:
    """Return the same for pydantic's dataclasses, and for those of the standard library."""
    import pydantic.dataclasses  # noqa: PLC0415 - an optional dependency

    @pydantic.dataclasses.dataclass
    class Excluded:
        name: str = pydantic.Field(exclude=True)

    @dataclasses.dataclass
    class Masked:
        name: str

        @pydantic.field_serializer("name")
        def mask(self, _name: str) -> str:
            return ""

    @pydantic.dataclasses.dataclass(config={"extra": "ignore"})
    class Configured:
        name: str

    return {
        "the fields of dataclasses": "name" in hooks.get_pydantic_fields(Excluded),
        "the serializers of dataclasses": hooks.has_class_hooks(Masked),
        "the options of dataclasses": hooks.get_config(Configured).get("extra") == "ignore",
    }
