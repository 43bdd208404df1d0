"""Keeps Flask from saving the session of a poll, and the unchanged session of a refresh.

Such a request carries the session as it was at its start. Saving that would undo a logout or a
login that has happened meanwhile, and an open page would keep its session from ever expiring.
"""

from __future__ import annotations

from copy import deepcopy
from typing import Any, Final, NamedTuple

import flask
from flask.sessions import NullSession

_GUARD: Final = "tidegate.session_guard"  # in the WSGI environment


class _Guard(NamedTuple):
    session: Any
    sid: object  # of a server-side session
    data: dict[str, Any] | None  # a copy, if a change is to be stored


def protect_session(*, stores_changes: bool) -> None:
    """Apply this to the current request, before the application sees it."""
    session = _get_session()
    data = deepcopy(_select_data(session)) if stores_changes else None
    flask.request.environ[_GUARD] = _Guard(session, getattr(session, "sid", None), data)
    flask.after_this_request(_replace_session)
    flask.request_finished.connect(_on_finish)


def keep_message_queue() -> None:
    """Undo what the current refresh flashes, such as "Please log in". The user did not cause it."""
    before = list(_get_session().get("_flashes", ()))

    @flask.after_this_request
    def restore(response: flask.Response) -> flask.Response:
        session = _get_session()
        if session.get("_flashes", []) != before:
            session.pop("_flashes", None)
            session.update({"_flashes": before} if before else {})
        return response


class _UnsavedSession(NullSession):
    """A copy for ``after_request`` functions. Flask does not pass a null session to its store."""

    __setitem__, __delitem__ = dict.__setitem__, dict.__delitem__  # type: ignore[assignment]
    clear, pop, popitem = dict.clear, dict.pop, dict.popitem  # type: ignore[assignment]
    update, setdefault = dict.update, dict.setdefault  # type: ignore[assignment]

    def __init__(self, session: Any) -> None:
        super().__init__(session)
        self._original = session

    def __getattr__(self, name: str) -> Any:
        return getattr(self._original, name)  # such as a server-side session's id


def _get_session() -> Any:
    return flask.globals.request_ctx.session


def _select_data(session: Any) -> dict[str, Any]:
    """Return what to compare. A session's ``modified`` is also set by ``permanent = True``."""
    return {key: value for key, value in session.items() if key != "_flashes"}


def _replace_session(response: flask.Response) -> flask.Response:
    context: Any = flask.globals.request_ctx
    unsaved = _UnsavedSession(context.session)
    if flask.current_app.session_interface.is_null_session(unsaved):
        # Flask has no public way to skip a save. Since 3.1.3, `session` is a property.
        setattr(context, "_session" if hasattr(context, "_session") else "session", unsaved)
    return response


def _on_finish(app: flask.Flask, response: flask.Response, **_: object) -> None:
    if (guard := flask.request.environ.get(_GUARD)) is None:
        return
    session = _get_session()
    is_refresh = guard.data is not None
    has_moved = getattr(session, "sid", None) != guard.sid  # the old id is no longer valid
    if not has_moved and not (is_refresh and _select_data(session) != guard.data):
        _remove_cookies(app, response, keeps_logout=is_refresh)
    elif isinstance(session, _UnsavedSession):
        guard.session.clear()
        guard.session.update(session)
        app.session_interface.save_session(app, guard.session, response)
    if is_refresh:
        response.vary.add("Cookie")  # as saving would have


def _remove_cookies(app: flask.Flask, response: flask.Response, *, keeps_logout: bool) -> None:
    """Remove the cookies of a session interface with its own null session, and of Flask-Login."""

    def is_unwanted(cookie: str) -> bool:
        name, _, value = cookie.partition(";")[0].partition("=")
        if name == app.config.get("REMEMBER_COOKIE_NAME", "remember_token"):
            return bool(value) or not keeps_logout
        return bool(name == app.config["SESSION_COOKIE_NAME"])

    cookies = response.headers.getlist("Set-Cookie")
    response.headers.setlist(
        "Set-Cookie", [cookie for cookie in cookies if not is_unwanted(cookie)]
    )
