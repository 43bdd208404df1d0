"""In Flask's debug mode, logs the tables that a refresh reads and nothing watches."""

from __future__ import annotations

import flask

from tidegate.capture.reads import Recorder, recorders
from tidegate.capture.unwatched import log_unwatched
from tidegate.live.blocks import REFRESH_HEADER


def check_refreshes() -> None:
    """Cover the requests of all applications. Idempotent."""
    flask.request_started.connect(_start_refresh)


def _start_refresh(app: flask.Flask, **_: object) -> None:
    if app.debug and REFRESH_HEADER in flask.request.headers:
        flask.request_tearing_down.connect(_finish_refresh)
        request = _get_request()
        recorders[request] = Recorder(lambda: _get_request() is request)


def _finish_refresh(app: flask.Flask, **_: object) -> None:
    if (recorder := recorders.pop(_get_request(), None)) is not None:
        logged = app.extensions.setdefault("tidegate.unwatched", set())
        log_unwatched(recorder, flask.request.path, logged, "Live(..., unwatched=[...])")


def _get_request() -> object:
    return flask.request._get_current_object() if flask.has_request_context() else None  # type: ignore[attr-defined]  # noqa: SLF001
