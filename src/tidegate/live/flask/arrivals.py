"""Notes a request's arrival before Flask's WSGI middleware runs, and before its session loads."""

from __future__ import annotations

from types import MethodType
from typing import Any, Final

import flask
from werkzeug.local import LocalProxy

from tidegate._internal.clock import monotonic
from tidegate.gateway.publish.reauthorization import ARRIVAL, Arrival, note_arrival
from tidegate.gateway.publish.side_effects import Origin, context_origin
from tidegate.live.hook_attributes import set_hook_attribute

_DOUBT_SECONDS: Final = 60.0
"""How long a request may be in middleware that it entered before a hook was put around that."""


def note_arrivals(app: Any) -> None:
    """Wrap the ``wsgi_app`` of an application, or of those that register a blueprint."""
    if isinstance(app, LocalProxy):  # the hook runs before `flask.current_app` is bound
        app = app._get_current_object()  # noqa: SLF001 - documented by Werkzeug
    if isinstance(app, flask.Blueprint):
        app.record(lambda state: note_arrivals(state.app))
    elif type(app.wsgi_app) is not _ArrivalHook:  # a proxy around it passes `isinstance`
        set_hook_attribute(app, "wsgi_app", _ArrivalHook(app))


class _ArrivalHook:
    """WSGI middleware. It passes attributes on, as for ``app.wsgi_app.add_files(...)``."""

    __slots__ = ("_created_at", "_displaced_at", "_flask_app", "_middleware")

    def __init__(self, app: Any) -> None:
        self._middleware = vars(app).get("wsgi_app")
        self._flask_app = app
        self._created_at = monotonic()
        self._displaced_at: float | None = None  # when it found middleware around itself

    @property
    def __wrapped__(self) -> Any:
        middleware = object.__getattribute__(self, "_middleware")  # unset in an unfinished copy
        if middleware is not None:
            return middleware
        # A tracing library may replace the class's method at any time.
        return MethodType(type(self._flask_app).wsgi_app, self._flask_app)

    @property  # type: ignore[misc]
    def __class__(self) -> Any:
        """Keep ``isinstance(app.wsgi_app, ProxyFix)`` true, or middleware may be added twice."""
        return type(self) if self._middleware is None else self._middleware.__class__

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "__wrapped__"), name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in self.__slots__:
            super().__setattr__(name, value)
        else:
            setattr(self.__wrapped__, name, value)

    def __call__(self, environ: dict[str, Any], start_response: Any) -> Any:
        if ARRIVAL in environ:
            return self.__wrapped__(environ, start_response)
        if self._flask_app.wsgi_app is not self:
            self._cover_later_middleware(environ)
        origin = Origin(arrival=note_arrival(environ))
        previous = context_origin.get()
        context_origin.set(origin)
        try:
            return self.__wrapped__(environ, start_response)
        finally:
            # Flask's signals replace it, with one that may last as long as a streamed response.
            if context_origin.get() is origin:
                context_origin.set(previous)

    def _cover_later_middleware(self, environ: dict[str, Any]) -> None:
        """Put a hook around middleware that was added after this one, for the next requests."""
        if self._displaced_at is None:
            self._displaced_at = monotonic()
            note_arrivals(self._flask_app)
        # This request's arrival is unknown, so assume the earliest, which may cost a reconnect.
        # That must end, because a server may call the old ``wsgi_app`` for ever.
        if monotonic() < self._displaced_at + _DOUBT_SECONDS:
            environ[ARRIVAL] = Arrival(self._created_at)
