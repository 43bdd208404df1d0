"""Gives each call of a synchronous handler its own Flask application context.

Handlers inherit the context in which their bus started. Flask-SQLAlchemy has one session for each
context, which concurrent calls must not share.
"""

from __future__ import annotations

import logging
import sys
from contextvars import copy_context
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.cleanup.dbapi import (
    find_driver_connections,
    is_connection,
    omit_connections,
)
from tidegate.backends.cleanup.inherited_rows import RowChanges, current_changes, watch_models

if TYPE_CHECKING:
    from collections.abc import Callable

_LOG: Final = logging.getLogger("tidegate.events")
_OUR_PREFIX: Final = "_tidegate"  # of names in `g`
_CLOSING_METHODS: Final = ("close", "disconnect", "dispose", "quit", "shutdown", "stop")


class CallContext:
    """The application context of one call. Create it under the inherited context.

    Attributes:
        teardown_error: what a teardown function has raised.
        row_changes: ``None`` unless the inherited context has a ``db.session`` of its own.
    """

    def __init__(self, name: str) -> None:
        self.teardown_error: Exception | None = None
        self._name = name
        self._inherited: dict[str, Any] = vars(find_g()).copy()
        flask = sys.modules["flask"]
        if getattr(flask.globals.app_ctx, "has_request", False):
            # Since Flask 3.2, the request is part of this context, so a new context would hide it.
            self._app_context = flask.globals.app_ctx.copy()
        else:
            self._app_context = flask.current_app.app_context()
        # Flask can pop a context only under the variables with which it was pushed.
        self._variables = copy_context()
        self._variables.run(self._app_context.push)
        session = _find_session()
        self.row_changes: RowChanges | None = None
        if session is not None and session is not self._variables.run(_find_session):
            self.row_changes = RowChanges(session)
        self._variables.run(current_changes.set, self.row_changes)
        self._copied = {
            key: omit_connections(value)
            for key, value in self._inherited.items()
            if not key.startswith(_OUR_PREFIX) and not is_connection(value)
        }
        vars(self._app_context.g).update(self._copied)

    def run[T](self, function: Callable[[], T]) -> T:
        """Call a function in this context."""
        return self._variables.copy().run(function)

    def list_connections(self) -> list[Any]:
        """Return the DB-API connections that the call has put into ``g``."""
        return [
            driver
            for key, value in vars(self._app_context.g).items()
            if value is not self._inherited.get(key)
            for driver in find_driver_connections(value)
        ]

    def close(self, error: BaseException | None) -> None:
        """Run the application's teardown functions."""
        g = self._app_context.g
        # Teardown functions close what they find in `g`, but other calls need the inherited values.
        for key, value in self._copied.items():
            is_closable = any(hasattr(type(value), method) for method in _CLOSING_METHODS)
            if is_closable and g.get(key) is value:
                g.pop(key)
        try:
            self._variables.run(self._app_context.pop, error)
        except Exception as problem:  # noqa: BLE001 - a retry would repeat a successful call
            _LOG.exception("A teardown function of Flask failed after handler %s.", self._name)
            self.teardown_error = problem


class InheritedContext:
    """The application context in which a handler's bus started."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._g = find_g()
        self._has_warned_of_rows = False
        self.warn_of_rows()

    def is_current(self) -> bool:
        """Return false if a middleware has pushed its own context, in which it may commit."""
        return find_g() is self._g

    def warn_of_rows(self) -> None:
        """Once the context's session holds rows, warn, and watch for calls that change them."""
        if self._has_warned_of_rows or not (rows := _list_rows()):
            return
        self._has_warned_of_rows = True
        watch_models(rows)
        _LOG.warning(
            "Handler %s gets its own db.session for each call, so its commits do not save changes "
            "to the rows that the pushed Flask context holds. Load rows in the handler, and call "
            "db.session.remove() after queries at startup. Logged once.",
            self._name,
        )


def find_g() -> Any:
    """Return the ``g`` of the current application context, or ``None``."""
    flask: Any = sys.modules.get("flask")
    if not hasattr(flask, "g") or not flask.has_app_context():
        return None
    return flask.g._get_current_object()  # noqa: SLF001 - documented by Werkzeug


def _find_session() -> Any:
    """Return this context's ``db.session`` if it has been used, or else ``None``."""
    try:
        scoped = sys.modules["flask"].current_app.extensions["sqlalchemy"].session
        return scoped() if scoped.registry.has() else None
    except Exception:  # noqa: BLE001 - no Flask-SQLAlchemy, or the application's own session
        return None


def _list_rows() -> list[Any]:
    """Return the rows of this context's ``db.session`` to which the application still refers."""
    try:
        return list(_find_session() or ())
    except Exception:  # noqa: BLE001 - the application's own session
        return []
