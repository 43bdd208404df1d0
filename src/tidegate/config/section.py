"""The base class of configuration sections, and introspection of their fields."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, get_type_hints

from msgspec import Struct

from tidegate.config.field_types import FieldType

if TYPE_CHECKING:
    from collections.abc import Mapping


class Section(Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """A configuration section whose `repr` hides secrets."""

    def __rich_repr__(self) -> list[tuple[str, Any]]:
        """Return the fields with secrets masked."""
        secret = {name for name, kind in get_field_types(type(self)).items() if kind.secret}
        shown = [(name, getattr(self, name)) for name in self.__struct_fields__]
        return [(name, "..." if name in secret and value else value) for name, value in shown]

    def __repr__(self) -> str:
        shown = ", ".join(f"{name}={value!r}" for name, value in self.__rich_repr__())
        return f"{type(self).__name__}({shown})"


@cache
def get_field_types(section: type[Struct]) -> Mapping[str, FieldType]:
    """Return a section's field types in declaration order."""
    hints = get_type_hints(section, include_extras=True)
    return {
        name: kind
        for name in section.__struct_fields__
        for kind in getattr(hints[name], "__metadata__", ())
        if isinstance(kind, FieldType)
    }


def sections_in(name: str, section: type[Struct]) -> dict[str, type[Struct]]:
    """Return a section and its subsections by dotted name, such as ``events.inbox``."""
    found = {name: section}
    hints = get_type_hints(section)
    for field in section.__struct_fields__:
        inner = hints[field]
        if isinstance(inner, type) and issubclass(inner, Section):
            found |= sections_in(f"{name}.{field}", inner)
    return found
