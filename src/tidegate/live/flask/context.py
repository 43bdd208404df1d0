"""What Tidegate needs of Flask beyond its public interface, and the checks of those names.

Flask 3.2 merges the request context into the application context, and deprecates its name.
"""

from __future__ import annotations

import inspect
from functools import cache
from io import BytesIO
from typing import Any

import flask
from flask.sessions import SecureCookieSession
from werkzeug.wrappers import Request

from tidegate._internal.private_names import warn_about_private_name
from tidegate.live.pages.submissions import LOST_FORM


@cache
def check_internals() -> None:
    """Log a warning, once, for each name that this Flask no longer uses."""
    if not _uses_flashes_key():
        effect = "a refresh may consume or repeat the user's messages"
        warn_about_private_name("Flask", "the session key _flashes", effect)

    session = SecureCookieSession()
    session.permanent = True
    if "_permanent" not in session:
        effect = "an open page may keep its user logged in"
        warn_about_private_name("Flask", "the session key _permanent", effect)

    request = Request({"REQUEST_METHOD": "GET", "wsgi.input": BytesIO()})
    request.form  # noqa: B018 - parses the form
    if "form" not in vars(request):
        warn_about_private_name("Werkzeug", 'Request.__dict__["form"]', LOST_FORM)


def replace_session(session: object) -> None:
    """Make ``flask.session`` refer to another object for the rest of the request."""
    context: Any = _find_separate_request_context() or flask.globals.app_ctx
    if not hasattr(context, "_session"):
        effect = "a refresh or poll may save a session that it has not changed"
        warn_about_private_name("Flask", "RequestContext._session", effect)
    context._session = session  # noqa: SLF001 - `session` is a read-only property


def has_own_app_context() -> bool:
    """Return whether the application context ends with the current request.

    Before Flask 3.2, a request reuses a context that is already active, as in many tests.
    """
    if (context := _find_separate_request_context()) is None:
        return True
    pushes = getattr(context, "_cv_tokens", None)
    if pushes is None:
        effect = "a write in teardown_appcontext can make a page refresh in a loop"
        warn_about_private_name("Flask", "_cv_tokens", effect)
    if not pushes:
        return False
    _token, own_app_context = pushes[-1]
    return own_app_context is not None


def _uses_flashes_key() -> bool:
    """Look at the constants of ``flash``, because a call would send signals to the application."""
    flash = inspect.unwrap(flask.helpers.flash)
    if getattr(flash, "__module__", None) != "flask.helpers":
        return True  # a test or an extension has replaced it, which says nothing about Flask
    return "_flashes" in flash.__code__.co_consts


def _find_separate_request_context() -> Any:
    """Return ``None`` since Flask 3.2, where only the module's ``__getattr__`` knows the name."""
    return vars(flask.globals).get("request_ctx")
