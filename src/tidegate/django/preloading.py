"""Imports the code that writes events before the process can hold database locks.

A command that only reads never imports it.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

from django.db import connections
from django.db.backends.signals import connection_created

if TYPE_CHECKING:
    from collections.abc import Callable

_READS: Final = ("SELECT", "PRAGMA")


def import_writer() -> None:
    """Import everything that a write needs.

    A server does so before its first view. If a write and a stream entered those packages through
    different modules at once, Python could fail one import with a deadlock error.
    """
    import_module("tidegate.capture.frames")
    import_module("tidegate.django.outbox")
    connection_created.disconnect(_add_wrapper)


def import_before_sqlite_writes() -> None:
    """Call `import_writer` before a statement can take the lock that all other writers wait for."""
    connection_created.connect(_add_wrapper)
    for connection in connections.all(initialized_only=True):
        if connection.connection is not None:
            _add_wrapper(connection)


def _add_wrapper(connection: Any, **_: object) -> None:
    if connection.vendor == "sqlite" and _import_before_write not in connection.execute_wrappers:
        connection.execute_wrappers.insert(0, _import_before_write)  # Django pops from the end


def _import_before_write(
    execute: Callable[..., Any], sql: Any, params: Any, many: bool, context: Any
) -> Any:
    """An execute wrapper that removes itself at the first ``BEGIN`` or write."""
    if not str(sql).lstrip().upper().startswith(_READS):
        with suppress(ValueError):  # another thread that shares the connection was faster
            context["connection"].execute_wrappers.remove(_import_before_write)
        with suppress(ImportError):  # this statement may have no events; one that has reports it
            import_writer()
    return execute(sql, params, many, context)
