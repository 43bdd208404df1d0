"""Finds out which of Django's operations issued a statement.

A compiler receives only the query. Signals cannot tell it more: fixtures, migrations and fast
deletes send none, and a receiver would turn fast deletes off. So this reads the call stack.
"""

from __future__ import annotations

import inspect
from typing import Any, Final, NamedTuple

from django.db.models import Model
from django.db.models.deletion import Collector

_SAVE: Final = Model._save_table.__code__
_DELETE: Final = Collector.delete.__code__
_SIGNALS: Final = "django.dispatch.dispatcher"
_MAINTENANCE: Final = frozenset(
    {
        "django.core.management.commands.flush",
        "django.core.management.commands.migrate",
        "django.core.serializers.base",
        "django.core.management.commands.loaddata",
        "django.db.backends.base.schema",
        "django.db.migrations.migration",
    }
)


class Origin(NamedTuple):
    """The operation that a statement belongs to. A signal receiver's writes are its own.

    Attributes:
        instance: the object that ``save()`` is writing.
        collector: the ``delete()`` that is running, with the objects that it will delete.
        maintenance: whether a migration or a fixture is being applied, so that the database may
            have an older schema than the models.
    """

    instance: Any
    collector: Any
    maintenance: bool


def find_origin(model: Any = None) -> Origin:
    """Return the origin of the caller's statement, which writes ``model``."""
    instance = collector = None
    maintenance = getattr(model, "__module__", None) == "__fake__"  # a historical model
    direct, frame = True, inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__")
        if module in _MAINTENANCE:
            maintenance = True
        elif direct and frame.f_code is _SAVE:
            instance, direct = frame.f_locals["self"], False
        elif direct and frame.f_code is _DELETE:
            collector, direct = frame.f_locals["self"], False
        elif module == _SIGNALS:
            direct = False
        frame = frame.f_back
    return Origin(instance, collector, maintenance)
