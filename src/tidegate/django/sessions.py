"""Keeps Django from saving the session of a poll or a stream, and the unchanged one of a refresh.

Such a request carries the session as it was at its start. Saving that, or deleting its cookie,
would undo a change that has happened meanwhile, and an open page would keep its session from ever
expiring. Only the objects of the one request are changed.
"""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from typing import Any, Final

from django import conf
from django.contrib.sessions.backends import signed_cookies

from tidegate.django.conf import read_settings
from tidegate.live.blocks import REFRESH_HEADER

_NOT_DATA: Final = ("_messages", "_session_expiry")
"""Nobody sees the messages of a refresh, and ``set_expiry`` only renews the session."""


def leave_session_alone(request: Any, response: Any) -> Any:
    """Return a stream's or a poll's response, after which the session is not stored or sent."""
    is_stream = response.streaming or hasattr(request, "scope")
    if is_stream and read_settings().renew_sessions:
        return response
    _keep_csrf_cookie(request)
    if (session := getattr(request, "session", None)) is None or _has_moved(request):
        return response
    session.save = lambda *_, **__: None
    response.set_cookie = partial(_set_other_cookie, response)  # a cache may pickle it
    return response


def _set_other_cookie(response: Any, key: str, *args: Any, **options: Any) -> None:
    """Ignore the session's cookie. ``delete_cookie`` calls this too."""
    if key != conf.settings.SESSION_COOKIE_NAME:
        type(response).set_cookie(response, key, *args, **options)


def guard_refresh(request: Any) -> None:
    """If the request is a refresh, store its session only after a change. Idempotent."""
    is_refresh = request.method == "GET" and REFRESH_HEADER in request.headers
    if not is_refresh or hasattr(request, "_tidegate_guarded") or read_settings().renew_sessions:
        return
    request._tidegate_guarded = True
    _keep_csrf_cookie(request)
    if hasattr(getattr(request, "session", None), "is_empty"):
        _RefreshGuard(request).install()


class _RefreshGuard:
    """Works without the response, which does not exist yet when a block renders."""

    def __init__(self, request: Any) -> None:
        self._cookies, self._session = request.COOKIES, request.session
        self._save, self._is_empty = self._session.save, self._session.is_empty
        self._sent_key = request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
        self._before = self._read_original()

    def install(self) -> None:
        self._session.save, self._session.is_empty = self._save_changes, self._skip_if_unchanged

    def _read_original(self) -> dict[str, Any]:
        session = self._session
        if not session.modified:
            return deepcopy(_select_data(session))
        if not self._sent_key:
            return {}
        # The view has assigned something, which may be the old value.
        stored = type(session)(self._sent_key)
        original = _select_data(stored)
        has_ended = stored.session_key is None and session.session_key == self._sent_key
        return deepcopy(_select_data(session)) if has_ended else original

    def _has_changed(self) -> bool:
        key = self._session.session_key
        # A signed cookie's key is its data and a time. An expired session has lost its key.
        is_signed = isinstance(self._session, signed_cookies.SessionStore)
        has_new_key = not is_signed and key not in (None, self._sent_key)
        return has_new_key or _select_data(self._session) != self._before

    def _save_changes(self, *args: Any, **options: Any) -> None:
        if self._has_changed() or self._session.session_key is None:
            self._save(*args, **options)

    def _skip_if_unchanged(self) -> bool:
        """``SessionMiddleware`` does nothing for an empty session that came without a cookie."""
        if self._has_changed():
            return bool(self._is_empty())
        self._cookies.pop(conf.settings.SESSION_COOKIE_NAME, None)
        return True


def _select_data(session: Any) -> dict[str, Any]:
    return {key: value for key, value in session.items() if key not in _NOT_DATA}


def _keep_csrf_cookie(request: Any) -> None:
    """Sending the old secret again would undo its rotation by a login."""
    if sent := request.COOKIES.get(conf.settings.CSRF_COOKIE_NAME):
        request.META = _Meta(request.META, sent)


class _Meta(dict[str, Any]):
    """Hides from ``CsrfViewMiddleware`` that a form has used the secret which the request sent."""

    def __init__(self, meta: dict[str, Any], sent: str = "") -> None:
        super().__init__(meta)
        self._sent = sent

    def get(self, key: str, default: Any = None) -> Any:
        if key == "CSRF_COOKIE_NEEDS_UPDATE" and super().get("CSRF_COOKIE") == self._sent:
            return False
        return super().get(key, default)


def _has_moved(request: Any) -> bool:
    """Return whether a new ``SECRET_KEY`` made Django delete the session and store it elsewhere.

    Without the new cookie, the user would be logged out.
    """
    sent = request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
    return (
        bool(conf.settings.SECRET_KEY_FALLBACKS)
        and request.session.session_key not in (None, sent)
        and "_auth_user_id" in request.session
    )
