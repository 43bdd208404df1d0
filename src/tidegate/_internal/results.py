"""Lets web frameworks encode the structs that applications get as results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from msgspec import Struct


def encodable[T: Struct](cls: type[T]) -> type[T]:
    """Declare a struct's fields as those of a dataclass too.

    FastAPI, pydantic and Flask encode dataclasses, but no structs. Pydantic cannot create such an
    instance, so prefer a plain dataclass. This is for a class that needs a struct's speed, or its
    ``omit_defaults``. Pydantic evaluates the annotations, so import their names at run time.
    """
    return dataclass(cls, init=False, repr=False, eq=False, match_args=False)
