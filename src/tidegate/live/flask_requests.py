"""Tracks the requests of the Flask applications that use `Live`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import flask

from tidegate.gateway.side_effects import context_origin
from tidegate.live.flask_sessions import protect_session
from tidegate.live.requests import track_wsgi_request

if TYPE_CHECKING:
    from collections.abc import Callable

_RENEWS: Final = "tidegate.renew_sessions"  # in the extensions of a tracked application
_IS_POLL: Final = "_tidegate_poll"  # an attribute of a view
_OWNER: Final = "_tidegate_request"  # in `g`


def track_requests(app: flask.Flask | flask.Blueprint, *, renew_sessions: bool) -> None:
    """Cover an application, or those that register a blueprint. Idempotent."""
    if isinstance(app, flask.Blueprint):
        app.record(lambda state: track_requests(state.app, renew_sessions=renew_sessions))  # type: ignore[arg-type]
        return
    app.extensions[_RENEWS] = renew_sessions or app.extensions.get(_RENEWS, False)
    flask.request_started.connect(_start)
    flask.request_tearing_down.connect(_finish_request)
    flask.appcontext_tearing_down.connect(_finish_app_context)


def mark_as_poll(view: Callable[..., Any]) -> None:
    """Recognize a view's requests from their start, also if a hook answers them."""
    setattr(view, _IS_POLL, True)


def _start(app: flask.Flask, **_: object) -> None:
    if _RENEWS not in app.extensions:
        return
    request = flask.request
    tracked = track_wsgi_request(request.environ)
    context_origin.set(tracked)
    setattr(flask.g, _OWNER, tracked)
    is_poll = hasattr(app.view_functions.get(request.endpoint or ""), _IS_POLL)
    if is_poll:
        protect_session(stores_changes=False)
    if tracked is None:
        return
    if is_poll:
        tracked.note_stream(str(request.url_rule))
    elif tracked.is_refresh and not app.extensions[_RENEWS]:
        protect_session(stores_changes=True)


def _finish_request(_app: flask.Flask, **_: object) -> None:
    """Leave the mark to ``teardown_appcontext`` functions, which may commit, if they run next."""
    pushes = getattr(flask.globals.request_ctx, "_cv_tokens", None)
    has_own_app_context = bool(pushes and pushes[-1][1])
    if not has_own_app_context:
        _finish_app_context(_app)


def _finish_app_context(_app: flask.Flask, **_: object) -> None:
    if (tracked := flask.g.pop(_OWNER, None)) is not None:
        tracked.finish()
        context_origin.set(None)
