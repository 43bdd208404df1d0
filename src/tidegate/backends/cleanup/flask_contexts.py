"""Gives each call of a synchronous handler its own Flask application context.

Handlers inherit the context in which their bus started. Flask-SQLAlchemy has one session for each
context, which concurrent calls must not share.

A teardown discards uncommitted writes. So a context that has such writes is kept for the handler's
next call, and ends with the inherited context at the latest.
"""

from __future__ import annotations

import logging
import sys
from collections import deque
from contextlib import suppress
from contextvars import Context, copy_context
from types import MethodType
from typing import Any, Final

from tidegate.backends.cleanup.dbapi import (
    find_driver_connections,
    has_uncommitted_writes,
    is_connection,
    omit_connections,
)
from tidegate.backends.cleanup.transactions import has_writes

_LOG: Final = logging.getLogger("tidegate.events")
_OUR_PREFIX: Final = "_tidegate"  # of names in `g`
_KEPT: Final = "_tidegate_kept"  # in the inherited `g`: the kept contexts, for each handler
_CLOSING_METHODS: Final = ("close", "disconnect", "dispose", "quit", "shutdown", "stop")


class CallContext:
    """An application context that one call at a time uses. After `close`, it can open another."""

    def __init__(self, handler: object, name: str, inherited_g: Any) -> None:
        self._handler = handler  # while it is referenced, no other handler can have its id()
        self._name = name
        self._inherited_g = inherited_g
        self._app_context: Any = None
        # Flask can pop a context only under the variables with which it was pushed.
        self._variables = Context()
        self._copied: dict[str, Any] = {}  # from the inherited `g`
        self._transactions: list[Any] = []  # open sessions, each before its connections

    @property
    def is_open(self) -> bool:
        """Whether it has been entered, and not closed since."""
        return self._app_context is not None

    def enter(self) -> None:
        """Make this the current context. The caller's context variables must be its own copy."""
        if not self.is_open:
            self._open()
        self._copy_values()
        for variable, value in self._variables.items():
            if value is self._app_context:
                variable.set(value)

    def check_for_writes(self, begun: list[Any]) -> bool:
        """Add a call's open transactions, and return whether `close` could discard a write."""
        known = dict.fromkeys(self._transactions + begun)
        self._transactions = [owner for owner in known if owner.in_transaction()]
        if any(map(has_writes, self._transactions)):
            return True
        return any(
            has_uncommitted_writes(driver)
            for name, value in vars(self._app_context.g).items()
            if value is not self._inherited_g.get(name)
            for driver in find_driver_connections(value)
        )

    def close(self, error: BaseException | None) -> None:
        """Run the application's teardown functions."""
        app_context = self._app_context
        transactions = self._transactions
        self._app_context = None
        self._transactions = []
        # Teardown functions close what they find in `g`, but other calls need the inherited values.
        for name, value in self._copied.items():
            is_closable = any(hasattr(type(value), method) for method in _CLOSING_METHODS)
            if is_closable and app_context.g.get(name) is value:
                app_context.g.pop(name)
        try:
            self._variables.run(app_context.pop, error)
        except Exception:  # noqa: BLE001 - a retry would repeat a call that has succeeded
            _LOG.exception("A teardown function of Flask failed after handler %s.", self._name)
            # Flask has skipped the other functions, which would return the connections.
            for owner in transactions:
                with suppress(Exception):
                    owner.rollback()

    def _open(self) -> None:
        flask = sys.modules["flask"]
        inherited = flask.globals.app_ctx
        if getattr(inherited, "has_request", False):
            # Since Flask 3.2, the request is part of this context, so a new context would hide it.
            app_context = inherited.copy()
        else:
            app_context = flask.current_app.app_context()
        self._variables = copy_context()
        self._variables.run(app_context.push)
        self._copied = {}
        self._app_context = app_context

    def _copy_values(self) -> None:
        values = vars(self._app_context.g)
        for name, value in vars(self._inherited_g).copy().items():
            if name.startswith(_OUR_PREFIX) or is_connection(value):
                continue
            copy = omit_connections(value)
            if name in self._copied:  # the context was kept
                is_replaced = values.get(name) is not self._copied[name]
                may_hold_own_connections = copy is not value
                if is_replaced or may_hold_own_connections:
                    continue
            values[name] = self._copied[name] = copy


class CallContexts:
    """The contexts of one handler. There are never more than it has had concurrent calls.

    Create it under the context of ``inherited_g``. If that is ``None``, calls get no contexts.
    """

    def __init__(self, handler: object, name: str, inherited_g: Any) -> None:
        self._handler = handler
        self._name = name
        self._key: object = id(handler)  # a callable object may not be hashable
        if isinstance(handler, MethodType):  # each lookup of a method creates an object
            self._key = handler
        self._inherited_g = inherited_g
        self._closed: list[CallContext] = []
        self._has_warned_of_rows = False
        if inherited_g is not None:
            self._warn_of_inherited_rows()

    def take(self) -> CallContext | None:
        """Return the context that was kept longest, a closed one, or ``None`` if none is needed."""
        # A middleware may have pushed a context for this event, and commit in it after the call.
        if self._inherited_g is None or find_g() is not self._inherited_g:
            return None
        self._warn_of_inherited_rows()  # they may have been loaded since the bus started
        if kept := _get_kept(self._inherited_g).get(self._key):
            return kept.popleft()
        if self._closed:
            return self._closed.pop()
        return CallContext(self._handler, self._name, self._inherited_g)

    def put_back(self, context: CallContext) -> None:
        """Store a context whose call has ended."""
        if not context.is_open:
            self._closed.append(context)
            return
        kept = self._inherited_g.setdefault(_KEPT, {})
        kept.setdefault(self._key, deque()).append(context)
        sys.modules["flask"].appcontext_tearing_down.connect(_close_kept)

    def _warn_of_inherited_rows(self) -> None:
        if self._has_warned_of_rows or not _session_holds_rows():
            return
        self._has_warned_of_rows = True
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


def _session_holds_rows() -> bool:
    """Return whether the application still refers to rows of this context's ``db.session``."""
    try:
        session = sys.modules["flask"].current_app.extensions["sqlalchemy"].session
        return bool(session.registry.has() and (session.identity_map or session.new))
    except Exception:  # noqa: BLE001 - no Flask-SQLAlchemy, or the application's own session
        return False


def _get_kept(g: Any) -> dict[object, deque[CallContext]]:
    kept: dict[object, deque[CallContext]] = g.get(_KEPT, {})
    return kept


def _close_kept(_app: object, exc: BaseException | None = None, **_: object) -> None:
    for kept in list(_get_kept(find_g()).values()):
        while kept:
            kept.popleft().close(exc)
