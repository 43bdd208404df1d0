"""Tracks the requests of the Flask applications that use `Live`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, Literal

import flask

from tidegate.gateway.publish.side_effects import context_origin
from tidegate.live.flask.context import check_internals, has_own_app_context
from tidegate.live.flask.sessions import keep_message_queue, protect_session
from tidegate.live.pages.requests import find_tracked, track_wsgi_request
from tidegate.live.pages.session_changes import RequestKind
from tidegate.live.pages.timing import format_server_timing
from tidegate.queries.delivery.logins import track_login

if TYPE_CHECKING:
    from collections.abc import Callable

_RENEWS: Final = "tidegate.renew_sessions"  # in the extensions of a tracked application
_KIND: Final = "_tidegate_kind"  # an attribute of a view
_OWNER: Final = "_tidegate_request"  # in `g`


def track_requests(app: flask.Flask | flask.Blueprint, *, renew_sessions: bool) -> None:
    """Cover an application, or those that register a blueprint. Idempotent."""
    if isinstance(app, flask.Blueprint):
        app.record(lambda state: track_requests(state.app, renew_sessions=renew_sessions))  # type: ignore[arg-type]
        return
    check_internals()
    app.extensions[_RENEWS] = renew_sessions or app.extensions.get(_RENEWS, False)
    flask.request_started.connect(_start)
    flask.request_finished.connect(_add_server_timing)
    flask.request_tearing_down.connect(_finish_request)
    flask.appcontext_tearing_down.connect(_finish_app_context)


def mark_view(view: Callable[..., Any], kind: Literal["poll", "script"]) -> None:
    """Recognize a view's requests from their start, also if a hook answers them."""
    setattr(view, _KIND, kind)


def _start(app: flask.Flask, **_: object) -> None:
    if _RENEWS not in app.extensions:
        return
    request = flask.request
    tracked = track_wsgi_request(request.environ)
    context_origin.set(tracked)
    setattr(flask.g, _OWNER, tracked)
    kind = getattr(app.view_functions.get(request.endpoint or ""), _KIND, None)
    track_login(is_poll=kind == "poll")
    is_refresh = tracked is not None and tracked.is_refresh
    if is_refresh or kind == "poll":
        keep_message_queue(is_refresh=is_refresh)
    if kind == "script":
        protect_session(RequestKind.SCRIPT)
    elif kind == "poll":
        protect_session(RequestKind.STREAM)
    elif is_refresh and not app.extensions[_RENEWS]:
        protect_session(RequestKind.REFRESH)
    if tracked and kind == "poll":
        tracked.note_stream(str(request.url_rule))


def _add_server_timing(_app: flask.Flask, response: flask.Response, **_: object) -> None:
    if (tracked := find_tracked(flask.request.environ)) and tracked.is_refresh:
        response.headers.add("Server-Timing", format_server_timing(tracked.measure_duration()))


def _finish_request(_app: flask.Flask, **_: object) -> None:
    """Leave the mark to ``teardown_appcontext`` functions, which may commit, if they run next."""
    if not has_own_app_context():
        _finish_app_context(_app)


def _finish_app_context(_app: flask.Flask, **_: object) -> None:
    if (tracked := flask.g.pop(_OWNER, None)) is not None:
        tracked.finish()
        context_origin.set(None)
