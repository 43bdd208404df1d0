"""Reads the instances of SQLAlchemy's and Django's models without loading anything."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import ExitStack
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NoReturn

from sqlalchemy.orm.exc import DetachedInstanceError

from tidegate.queries.sqlalchemy import StatementForbidden

if TYPE_CHECKING:
    from collections.abc import Iterable

UNLOADED: Final = object()
"""Stands for an attribute that would need a query."""


def is_row(value: object) -> bool:
    """Return whether a value is an instance of an ORM's model."""
    return _get_state(value) is not None or _is_django_row(value)


def has_rows(value: object) -> bool:
    """Return whether a value is a row or a collection of rows, as that of a relationship is."""
    if isinstance(value, Mapping):
        return any(map(is_row, value.values()))
    if isinstance(value, list | set | tuple):
        return any(map(is_row, value))
    return is_row(value)


def is_queryset(cls: type) -> bool:
    """Return whether a class is a Django queryset."""
    return _inherits(cls, "django.db.models.query.QuerySet")


def is_lazy_text(cls: type) -> bool:
    """Return whether a class is one of Django's lazy translations."""
    return _inherits(cls, "django.utils.functional.Promise")


def is_relationship(row: object, name: str) -> bool:
    """Return whether an attribute is a SQLAlchemy relationship."""
    state = _get_state(row)
    return state is not None and name in state.mapper.relationships


def is_unloaded(row: object, name: str) -> bool:
    """Return whether a stored SQLAlchemy row's attribute is lazy, deferred or expired."""
    state = _get_state(row)
    if state is None or not state.has_identity or name in state.dict:
        return False
    return name in state.mapper.column_attrs or name in state.mapper.relationships


def read_loaded(row: object, names: Iterable[str]) -> list[tuple[str, object]]:
    """Return the attributes that an object has, each as its value, `UNLOADED` or its exception.

    Call it inside `forbid_statements`, because a property can do anything.
    """
    attributes: list[tuple[str, object]] = []
    with ExitStack() as stack:
        if _is_django_row(row):
            for connection in sys.modules["django.db"].connections.all():
                stack.enter_context(connection.execute_wrapper(_forbid))
        for name in names:
            try:
                attributes.append((name, _read_attribute(row, name)))
            except AttributeError:
                continue
            except (StatementForbidden, DetachedInstanceError):
                attributes.append((name, UNLOADED))
            except Exception as error:  # noqa: BLE001 - from the application's property
                attributes.append((name, error))
    return attributes


def _read_attribute(row: object, name: str) -> object:
    if is_unloaded(row, name):
        return UNLOADED
    value: Any = getattr(row, name)
    if _inherits(type(value), "django.db.models.manager.BaseManager"):
        value = value.all()  # from the cache of `prefetch_related`, if it has one
    return list(value) if is_queryset(type(value)) else value


def _forbid(*_: object) -> NoReturn:
    raise StatementForbidden


def _get_state(value: object) -> Any:
    return getattr(value, "__dict__", {}).get("_sa_instance_state")


def _is_django_row(value: object) -> bool:
    return _inherits(type(value), "django.db.models.base.Model")


def _inherits(cls: type, base: str) -> bool:
    return base in _list_bases(cls)


@lru_cache(maxsize=1024)
def _list_bases(cls: type) -> frozenset[str]:
    """Return a class's bases by name, so that Django need not be imported."""
    return frozenset(f"{base.__module__}.{base.__name__}" for base in cls.__mro__)
