"""Every private name of Django that capture uses, and a check that they still exist.

A compiler receives only its query, so `find_origin` reads the call stack to learn more.
"""

from __future__ import annotations

import inspect
from contextlib import contextmanager
from functools import cache
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import django
from django.apps import apps
from django.db.models import Model
from django.db.models.deletion import Collector
from django.db.models.sql import UpdateQuery, compiler

from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


SAVE_TABLE: Final = "_save_table"
"""The method of a model that writes one of its tables."""

_EXECUTORS: Final = ("execute_sql", "execute_returning_sql")
_SIGNALS: Final = "django.dispatch.dispatcher"
_MIGRATIONS: Final = frozenset(
    {
        "django.core.management.commands.migrate",
        "django.db.backends.base.schema",
        "django.db.migrations.migration",
    }
)
_MAINTENANCE: Final = _MIGRATIONS | {
    "django.core.management.commands.flush",
    "django.core.management.commands.loaddata",
    "django.core.serializers.base",
}


class Origin(NamedTuple):
    """The operation that a statement belongs to. A signal receiver's writes are its own.

    Attributes:
        instance: the object that ``save()`` is writing.
        collector: the ``delete()`` that is running, with the objects that it will delete.
        is_migrating: whether a migration or a fixture is being applied, so that the database may
            have an older schema than the models.
        changes_schema: whether it is a migration.
    """

    instance: Any
    collector: Any
    is_migrating: bool
    changes_schema: bool


def find_origin(model: Any = None) -> Origin:
    """Return the origin of the caller's statement, which writes ``model``."""
    save, delete = _get_code_objects()
    instance = collector = None
    is_migrating = getattr(model, "__module__", None) == "__fake__"  # a historical model
    changes_schema = is_migrating
    is_direct, frame = True, inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if module in _MAINTENANCE:
            is_migrating = True
            changes_schema |= module in _MIGRATIONS
        elif is_direct and frame.f_code is save:
            instance, is_direct = frame.f_locals["self"], False
        elif is_direct and frame.f_code is delete:
            collector, is_direct = frame.f_locals["self"], False
        elif module == _SIGNALS:
            is_direct = False
        frame = frame.f_back
    return Origin(instance, collector, is_migrating, changes_schema)


def find_update_compiler(sql: Any) -> Any:
    """Return the compiler that is executing this SQL as an update, or ``None``."""
    frame = inspect.currentframe() if isinstance(sql, str) and sql.startswith("UPDATE") else None
    while frame is not None:
        if frame.f_code.co_name in _EXECUTORS and frame.f_locals.get("sql") is sql:
            caller = frame.f_locals.get("self")
            return caller if isinstance(caller, compiler.SQLUpdateCompiler) else None
        frame = frame.f_back
    return None


@contextmanager
def call_before_related_updates(query: Any, function: Callable[[], None]) -> Iterator[None]:
    """Call a function between an update's own statement and those for its model's base classes."""

    def get_related_updates() -> Any:
        function()
        return type(query).get_related_updates(query)

    query.get_related_updates = get_related_updates
    try:
        yield
    finally:
        del query.get_related_updates


def are_models_loaded() -> bool:
    """Return whether all models are defined, and all relations between them resolved."""
    return bool(apps.models_ready and not apps._pending_operations)


@cache
def check_internals() -> None:
    """Fail at startup, and not in a write, if this Django lacks one of the names.

    Raises:
        ConfigError: it does.
    """
    owners = {
        Model: (SAVE_TABLE,),
        UpdateQuery: ("get_related_updates",),
        Collector: ("delete",),
        apps: ("_pending_operations",),
        compiler.SQLInsertCompiler: ("assemble_as_sql", "as_sql", "execute_sql"),
        compiler.SQLDeleteCompiler: ("single_alias",),
    }
    missing = [name for owner in owners for name in owners[owner] if not hasattr(owner, name)]
    missing += [module for module in (_SIGNALS, *sorted(_MAINTENANCE)) if not find_spec(module)]
    if missing:
        raise ConfigError(
            f"Django {django.get_version()} no longer has {', '.join(missing)}, which Tidegate "
            "needs to watch models. Upgrade Tidegate, or use an earlier Django."
        )


@cache
def _get_code_objects() -> tuple[Any, Any]:
    save, delete = map(inspect.unwrap, (getattr(Model, SAVE_TABLE), Collector.delete))
    return save.__code__, delete.__code__
