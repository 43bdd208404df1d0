"""Applies `tidegate.live.pages.session_changes` to Flask's sessions."""

from __future__ import annotations

from copy import deepcopy
from typing import Any, Final, NamedTuple

import flask
from flask.sessions import NullSession

from tidegate.live.flask.context import replace_session
from tidegate.live.pages.refresh_warnings import note_discarded_message
from tidegate.live.pages.session_changes import RequestKind, should_store

_GUARD: Final = "tidegate.session_guard"  # in the WSGI environment

_NOT_DATA: Final = ("_flashes", "_permanent")
"""Nobody sees the messages of a refresh, and ``permanent = True`` only renews the session."""


class _Guard(NamedTuple):
    kind: RequestKind
    session: Any
    sid: object  # of a server-side session
    data: dict[str, Any]  # a copy of what the request has loaded


def protect_session(kind: RequestKind) -> None:
    """Apply this to the current request, before the application sees it."""
    session = _get_session()
    data = deepcopy(_select_data(session))
    flask.request.environ[_GUARD] = _Guard(kind, session, getattr(session, "sid", None), data)
    flask.after_this_request(_prevent_save)
    flask.request_finished.connect(_on_finish)


def keep_message_queue(*, is_refresh: bool) -> None:
    """Undo what a refresh or a refused poll flashes, such as "Please log in".

    The user did not cause it. An accepted poll keeps its message, because the session may store
    that the user has been told.
    """
    before = list(_get_session().get("_flashes", ()))

    @flask.after_this_request
    def restore(response: flask.Response) -> flask.Response:
        session = _get_session()
        after = session.get("_flashes", [])
        is_refused = response.status_code >= 300
        if after == before or not (is_refresh or is_refused):
            return response
        if len(after) > len(before) and not is_refused:
            note_discarded_message(str(flask.request.url_rule))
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
    return flask.session._get_current_object()  # type: ignore[attr-defined]  # noqa: SLF001


def _select_data(session: Any) -> dict[str, Any]:
    return {key: value for key, value in session.items() if key not in _NOT_DATA}


def _prevent_save(response: flask.Response) -> flask.Response:
    """Flask has no public way to skip a save. `_on_finish` saves the session if it has changed."""
    unsaved = _UnsavedSession(_get_session())
    if flask.current_app.session_interface.is_null_session(unsaved):
        replace_session(unsaved)
    return response


def _on_finish(app: flask.Flask, response: flask.Response, **_: object) -> None:
    if (guard := flask.request.environ.get(_GUARD)) is None:
        return
    session = _get_session()
    has_moved = getattr(session, "sid", None) != guard.sid  # the old id is no longer valid
    if not has_moved and not should_store(guard.kind, guard.data, _select_data(session)):
        _remove_cookies(app, response, keeps_logout=guard.kind is RequestKind.REFRESH)
    elif isinstance(session, _UnsavedSession):
        guard.session.clear()
        guard.session.update(session)
        app.session_interface.save_session(app, guard.session, response)
    if guard.kind is RequestKind.REFRESH:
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
