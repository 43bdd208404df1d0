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
from django.db.migrations.state import StateApps
from django.db.models import Model, QuerySet
from django.db.models.deletion import Collector
from django.db.models.sql import UpdateQuery, compiler

from tidegate._internal.private_names import warn_about_private_name
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import CodeType


SAVE_TABLE: Final = "_save_table"
"""The method of a model that writes one of its tables."""

_SAVE_ARGUMENTS: Final = {"raw": 1, "cls": 2, "using": 5}
"""The arguments of that method that ``broadcasting.py`` reads, with their positions."""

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
    is_migrating = model is not None and isinstance(model._meta.apps, StateApps)  # a historical one
    changes_schema = is_migrating
    is_direct = True  # until a frame shows that the outer operations are not this statement's
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if module in _MAINTENANCE:
            is_migrating = True
            changes_schema |= module in _MIGRATIONS
        elif is_direct and frame.f_code is save:
            instance = frame.f_locals["self"]
            is_direct = False
        elif is_direct and frame.f_code is delete:
            collector = frame.f_locals["self"]
            is_direct = False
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
        Model: (SAVE_TABLE, "save_base"),
        UpdateQuery(None): ("get_related_updates", "related_updates"),
        Collector: ("delete",),
        apps: ("_pending_operations",),
        compiler.SQLInsertCompiler: (
            "assemble_as_sql",
            "as_sql",
            "execute_sql",
            "returning_fields",
        ),
        compiler.SQLDeleteCompiler: ("single_alias",),
    }
    missing = [name for owner in owners for name in owners[owner] if not hasattr(owner, name)]
    missing += [module for module in (_SIGNALS, *sorted(_MAINTENANCE)) if not find_spec(module)]
    if SAVE_TABLE not in missing and _have_save_arguments_moved():
        missing.append(f"the same arguments for {SAVE_TABLE}")
    if missing:
        raise ConfigError(
            f"Django {django.get_version()} no longer has {', '.join(missing)}, which Tidegate "
            "needs to watch models. Upgrade Tidegate, or use an earlier Django."
        )
    _warn_about_missing_calls()


def _have_save_arguments_moved() -> bool:
    code = _find_django_code(getattr(Model, SAVE_TABLE))
    if code is None:
        return False
    positions = {name: index for index, name in enumerate(code.co_varnames[: code.co_argcount])}
    return any(positions.get(name) != index for name, index in _SAVE_ARGUMENTS.items())


def _warn_about_missing_calls() -> None:
    """Warn if a name still exists, but the method that has to use it no longer mentions it."""
    for owner, method, used in (
        (Model, "save_base", SAVE_TABLE),
        (Model, "delete", "Collector"),
        (QuerySet, "delete", "Collector"),
        (compiler.SQLInsertCompiler, "as_sql", "assemble_as_sql"),
    ):
        code = _find_django_code(getattr(owner, method))
        if code is not None and used not in code.co_names:
            name = f"{used} in {owner.__name__}.{method}"
            warn_about_private_name("Django", name, "writes of watched models may have no event")


def _find_django_code(method: Any) -> CodeType | None:
    """Return a method's code, or ``None`` if another library has replaced the method."""
    function = inspect.unwrap(method)
    if not inspect.isfunction(function):
        return None
    is_original = function.__globals__.get("__name__", "").startswith("django.db.")
    return function.__code__ if is_original else None


@cache
def _get_code_objects() -> tuple[Any, Any]:
    save, delete = map(inspect.unwrap, (getattr(Model, SAVE_TABLE), Collector.delete))
    return save.__code__, delete.__code__
