"""In Flask's debug mode, logs the tables that a refresh reads and nothing watches."""

from __future__ import annotations

from collections import deque
from typing import TYPE_CHECKING, Final

import flask

from tidegate.capture.reads import Recorder, recorders
from tidegate.capture.unwatched import log_unwatched
from tidegate.live.pages.blocks import REFRESH_HEADER, ROUTES
from tidegate.queries.declaration import BoundQuery

if TYPE_CHECKING:
    from tidegate.gateway import Grant

_POLLS: Final = "tidegate.polls"  # in the application's extensions
_MAX_POLLS: Final = 100


def check_refreshes() -> None:
    """Cover the requests of all applications. Idempotent."""
    flask.request_started.connect(_start_refresh)


def note_channels(grant: Grant) -> None:
    """Remember the channels of the current poll. A page's template names only their route."""
    if flask.current_app.debug:
        given: tuple[object, ...] = grant.subscribe
        channels = {name for name in given if isinstance(name, str)}
        channels.update(*(query.channels for query in given if isinstance(query, BoundQuery)))
        polls = flask.current_app.extensions.setdefault(_POLLS, deque(maxlen=_MAX_POLLS))
        polls.append((flask.request.script_root + flask.request.path, channels))


def _list_followed_channels(app: flask.Flask) -> set[str]:
    """Return what the routes of the page's blocks last chose, or nothing if one is unknown."""
    by_route = dict(app.extensions.get(_POLLS, deque()).copy())
    routes = flask.request.environ.get(ROUTES, ())
    if not all(route in by_route for route in routes):
        return set()
    return {channel for route in routes for channel in by_route[route]}


def _start_refresh(app: flask.Flask, **_: object) -> None:
    if app.debug and REFRESH_HEADER in flask.request.headers:
        flask.request_tearing_down.connect(_finish_refresh)
        request = _get_request()
        recorders[request] = Recorder(lambda: _get_request() is request)


def _finish_refresh(app: flask.Flask, **_: object) -> None:
    if (recorder := recorders.pop(_get_request(), None)) is not None:
        recorder.channels = _list_followed_channels(app)
        logged = app.extensions.setdefault("tidegate.unwatched", set())
        log_unwatched(recorder, flask.request.path, logged, "Live(..., unwatched=[...])")


def _get_request() -> object:
    return flask.request._get_current_object() if flask.has_request_context() else None  # type: ignore[attr-defined]  # noqa: SLF001
