"""Keeps Flask from saving the session of a poll.

A poll carries the session as it was when the request started. Saving that would undo a logout or a
login that has happened meanwhile, and an open page would keep its session from ever expiring.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import flask
from flask.sessions import NullSession

if TYPE_CHECKING:
    from collections.abc import Callable


_MARK: Final = "_tidegate_leaves_session"


def leave_session_alone(view: Callable[..., Any]) -> None:
    """Apply this to a view's requests, also if a hook or an error handler answers them."""
    setattr(view, _MARK, True)
    flask.request_started.connect(_on_start)
    flask.request_finished.connect(_on_finish)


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


def _is_marked(app: flask.Flask) -> bool:
    return hasattr(app.view_functions.get(flask.request.endpoint or ""), _MARK)


def _on_start(app: flask.Flask, **_: object) -> None:
    if _is_marked(app):
        flask.after_this_request(_replace_session)


def _replace_session(response: flask.Response) -> flask.Response:
    context: Any = flask.globals.request_ctx
    unsaved = _UnsavedSession(context.session)
    if flask.current_app.session_interface.is_null_session(unsaved):
        # Flask has no public way to skip a save. Since 3.1.3, `session` is a property.
        setattr(context, "_session" if hasattr(context, "_session") else "session", unsaved)
    return response


def _on_finish(app: flask.Flask, response: flask.Response, **_: object) -> None:
    """Remove the cookies of a session interface with its own null session, and of Flask-Login."""
    if _is_marked(app) and (cookies := response.headers.getlist("Set-Cookie")):
        names = (
            app.config["SESSION_COOKIE_NAME"],
            app.config.get("REMEMBER_COOKIE_NAME", "remember_token"),
        )
        kept = [one for one in cookies if one.partition("=")[0] not in names]
        response.headers.setlist("Set-Cookie", kept)
