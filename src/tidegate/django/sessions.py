"""Keeps Django's middleware from saving the session of a poll.

A poll carries the session as it was when the request started. Saving that, or deleting its cookie,
would undo a change that has happened meanwhile, and an open page would keep its session from ever
expiring.
"""

from __future__ import annotations

from typing import Any

from django import conf
from django.http import HttpResponse


def leave_session_alone(request: Any, response: Any) -> Any:
    """Return a copy of a complete response, after which the session is neither stored nor sent."""
    if (session := getattr(request, "session", None)) is None or _has_moved(request):
        return response
    session.save = lambda *_, **__: None  # this request's object only
    return _Response(response.content, status=response.status_code, headers=response.headers)


class _Response(HttpResponse):  # type: ignore[misc]
    def set_cookie(self, key: str, *args: Any, **options: Any) -> None:
        """Ignore the session's cookie. ``delete_cookie`` calls this too."""
        if key != conf.settings.SESSION_COOKIE_NAME:
            super().set_cookie(key, *args, **options)


def _has_moved(request: Any) -> bool:
    """Return whether a new ``SECRET_KEY`` made Django delete the session and store it elsewhere.

    Without the new cookie, the user would be logged out.
    """
    sent = request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
    return (
        bool(conf.settings.SECRET_KEY_FALLBACKS)
        and "_auth_user_id" in request.session
        and request.session.session_key != sent
    )
