"""Keeps an application's pool listeners from failing Tidegate's own connections.

A listener on the `Engine` or `Pool` class runs for every pool of the process, although it is
written for the application's driver. It may set a role or a search path that Tidegate needs too, so
it keeps running here. Only its failures on our driver are ignored.
"""

from __future__ import annotations

import logging
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate._internal.private_names import warn_about_private_name
from tidegate.backends.sql.sqlite_file import is_read_only_requested

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterator

    _Listener = Callable[..., object]

_LOG: Final = logging.getLogger("tidegate.events")
_DRIVER_MODULES: Final = ("asyncpg.", "asyncmy.")
"""SQLAlchemy does not translate all of these drivers' errors."""

_OTHER_EVENTS: Final = ("first_connect", "checkout", "reset", "checkin", "close")
_REFUSED_WRITE_CODES: Final = {8, 10}  # SQLITE_READONLY, and in WAL mode SQLITE_IOERR

# Each listener's name with the effect of its failure, so the program's source bounds the set.
_reported: Final[set[tuple[str, str]]] = set()


def guard_listeners(engine: sa.Engine) -> None:
    """Apply the policy to one of Tidegate's engines, before its first connection."""
    calls: dict[str, Callable[..., None]] = {
        "connect": partial(_call_connect_listener, engine.dialect)
    }
    if engine.dialect.name == "sqlite":
        calls |= dict.fromkeys(_OTHER_EVENTS, _call_unless_it_writes)
    dispatch: Any = engine.pool.dispatch
    try:
        for event, call in calls.items():
            # `for_modify` returns this pool's own object. The collection in it is shared with all
            # other pools of the class, so it is wrapped and never changed.
            own = getattr(dispatch, event).for_modify(dispatch)
            own.parent_listeners = _GuardedListeners(own.parent_listeners, call)
    except AttributeError:
        effect = "a listener on the Engine class can fail Tidegate's connections"
        warn_about_private_name("SQLAlchemy", "parent_listeners", effect)


class _GuardedListeners:
    """A view of the class-level listeners, which also shows those that are added later."""

    def __init__(self, listeners: Collection[_Listener], call: Callable[..., None]) -> None:
        self._listeners = listeners
        self._call = call

    def __len__(self) -> int:
        return len(self._listeners)

    def __iter__(self) -> Iterator[_Listener]:
        return iter([partial(self._call, listener) for listener in self._listeners])


def _call_connect_listener(dialect: sa.Dialect, listener: _Listener, *args: object) -> None:
    try:
        _call_unless_it_writes(listener, *args)
    except Exception as error:
        if any(_is_database_error(dialect, cause) for cause in _list_causes(error)):
            _warn_once(listener, dialect.driver, "cannot open while it fails", error)
            raise
        _warn_once(listener, dialect.driver, "continue without it", error)


def _call_unless_it_writes(listener: _Listener, *args: object) -> None:
    """A read-only SQLite connection refuses ``PRAGMA optimize`` and the like, and needs none."""
    try:
        listener(*args)
    except Exception as error:
        codes = {getattr(cause, "sqlite_errorcode", 0) & 0xFF for cause in _list_causes(error)}
        if not (is_read_only_requested() and codes & _REFUSED_WRITE_CODES):
            raise


def _list_causes(error: Exception) -> list[BaseException | None]:
    """A listener may wrap the driver's error in one of its own."""
    return [error, error.__cause__, error.__context__]


def _is_database_error(dialect: sa.Dialect, error: BaseException | None) -> bool:
    kinds = dialect.loaded_dbapi.Error, sa.exc.DBAPIError, sa.exc.DisconnectionError, OSError
    return isinstance(error, kinds) or type(error).__module__.startswith(_DRIVER_MODULES)


def _warn_once(listener: Any, driver: str, effect: str, error: Exception) -> None:
    named = listener if hasattr(listener, "__qualname__") else type(listener)
    name = f"{named.__module__}.{named.__qualname__}"
    if (name, effect) not in _reported:
        _reported.add((name, effect))
        _LOG.warning(
            "The connect listener %s fails on Tidegate's own %s connections, which %s. "
            "Register it on your engine instead of the Engine class. It raised %r.",
            name,
            driver,
            effect,
            error,
        )
