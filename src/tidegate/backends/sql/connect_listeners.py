"""Keeps an application's ``connect`` listeners from failing Tidegate's own connections.

A listener on the `Engine` or `Pool` class runs for every pool of the process, although it is
written for the application's driver. It may set a role or a search path that Tidegate needs too, so
it keeps running here. Only its failures on our driver are ignored.
"""

from __future__ import annotations

import logging
import sqlite3
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate._internal.private_names import warn_about_private_name
from tidegate.backends.sql.sqlite_file import is_read_only_requested

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

_LOG: Final = logging.getLogger("tidegate.events")
_DRIVER_MODULES: Final = ("asyncpg.", "asyncmy.")
"""SQLAlchemy does not translate all of these drivers' errors."""

_reported: Final[set[str]] = set()  # the names of listeners, so the program's source bounds it


def guard_connect_listeners(engine: sa.Engine) -> None:
    """Apply the policy to one of Tidegate's engines, before its first connection."""
    dispatch: Any = engine.pool.dispatch
    # `for_modify` returns this pool's own object. The collection in it is shared with all other
    # pools of the class, so it is wrapped and never changed.
    try:
        own = dispatch.connect.for_modify(dispatch)
        own.parent_listeners = _GuardedListeners(own.parent_listeners, engine.dialect)
    except AttributeError:
        effect = "a connect listener on the Engine class can fail Tidegate's connections"
        warn_about_private_name("SQLAlchemy", "parent_listeners", effect)


class _GuardedListeners:
    """A view of the class-level listeners, which also shows those that are added later."""

    def __init__(self, listeners: Collection[Callable[..., object]], dialect: sa.Dialect) -> None:
        self._listeners = listeners
        self._dialect = dialect

    def __len__(self) -> int:
        return len(self._listeners)

    def __iter__(self) -> Iterator[Callable[..., None]]:
        return iter([partial(self._call, listener) for listener in self._listeners])

    def _call(self, listener: Callable[..., object], *args: object, **options: object) -> None:
        try:
            listener(*args, **options)
        except Exception as error:
            code = getattr(error, "sqlite_errorcode", None)
            if code == sqlite3.SQLITE_READONLY and is_read_only_requested():
                return  # it changes the file, as with the journal mode, which a read does not need
            if self._comes_from_database(error):
                raise
            _warn_once(listener, self._dialect.driver, error)

    def _comes_from_database(self, error: BaseException) -> bool:
        """Also look at the error that the listener may have wrapped in one of its own."""
        kinds = self._dialect.loaded_dbapi.Error, sa.exc.DBAPIError, sa.exc.DisconnectionError
        return any(
            isinstance(cause, (*kinds, OSError))
            or type(cause).__module__.startswith(_DRIVER_MODULES)
            for cause in (error, error.__cause__, error.__context__)
        )


def _warn_once(listener: Any, driver: str, error: Exception) -> None:
    named = listener if hasattr(listener, "__qualname__") else type(listener)
    name = f"{named.__module__}.{named.__qualname__}"
    if name not in _reported:
        _reported.add(name)
        _LOG.warning(
            "The connect listener %s fails on Tidegate's own %s connections, which continue "
            "without it. Register it on your engine instead of the Engine class. It raised %r.",
            *(name, driver, error),
        )
