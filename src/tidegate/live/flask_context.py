"""What Tidegate needs of Flask's contexts beyond their public interface.

Flask 3.2 merges the request context into the application context, and deprecates its name.
"""

from __future__ import annotations

from typing import Any

import flask


def replace_session(session: object) -> None:
    """Make ``flask.session`` refer to another object for the rest of the request."""
    context = _find_separate_request_context() or flask.globals.app_ctx
    # Since Flask 3.1.3, `session` is a property.
    setattr(context, "_session" if hasattr(context, "_session") else "session", session)


def has_own_app_context() -> bool:
    """Return whether the application context ends with the current request.

    Before Flask 3.2, a request reuses a context that is already active, as in many tests.
    """
    if (context := _find_separate_request_context()) is None:
        return True
    pushes = getattr(context, "_cv_tokens", None)
    return bool(pushes and pushes[-1][1])


def _find_separate_request_context() -> Any:
    """Return ``None`` since Flask 3.2, where only the module's ``__getattr__`` knows the name."""
    return vars(flask.globals).get("request_ctx")
