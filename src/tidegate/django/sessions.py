"""Keeps Django from saving the session of a poll or a stream, and the unchanged one of a refresh.

Such a request carries the session as it was at its start. Saving that, or deleting its cookie,
would undo a change that has happened meanwhile, and an open page would keep its session from ever
expiring. Only the objects of the one request are changed.
"""

from __future__ import annotations

import time
from copy import copy, deepcopy
from functools import cached_property, partial
from typing import Any, Final

from django import conf
from django.contrib.sessions.backends import signed_cookies

from tidegate.django.conf import read_settings
from tidegate.django.requests import get_tracked
from tidegate.live.blocks import REFRESH_HEADER

_NOT_DATA: Final = ("_messages", "_session_expiry")
"""Nobody sees the messages of a refresh, and ``set_expiry`` only renews the session."""


def leave_session_alone(request: Any, response: Any) -> Any:
    """Return a stream's or a poll's response, after which only a moved session is stored."""
    is_stream = response.streaming or hasattr(request, "scope")
    is_activity = request.method not in ("GET", "HEAD") or read_settings().renew_sessions
    if is_stream and is_activity:
        return response
    _keep_csrf_cookie(request)
    if (session := getattr(request, "session", None)) is None:
        return response
    save = session.save

    def save_if_moved(*args: Any, **options: Any) -> None:
        if _has_moved(request):
            save(*args, **options)

    session.save = save_if_moved
    response.set_cookie = _CookieFilter(request, response)
    return response


class _CookieFilter:
    """Replaces a response's ``set_cookie``, which ``delete_cookie`` calls too."""

    def __init__(self, request: Any, response: Any) -> None:
        self._request, self._response = request, response

    def __call__(self, key: str, *args: Any, **options: Any) -> None:
        if key != conf.settings.SESSION_COOKIE_NAME or _has_moved(self._request):
            type(self._response).set_cookie(self._response, key, *args, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        """A page cache pickles the response, and its copy belongs to other requests."""
        return partial, (type(self._response).set_cookie, self._response)


def guard_refresh(request: Any, *, before_view: bool) -> None:
    """If the request is a refresh, store its session only after a change. Idempotent.

    Without ``before_view`` this sends no query, because an async view renders in the event loop.
    """
    is_refresh = request.method == "GET" and REFRESH_HEADER in request.headers
    if not is_refresh or hasattr(request, "_tidegate_guarded") or read_settings().renew_sessions:
        return
    request._tidegate_guarded = True
    _keep_csrf_cookie(request)
    if hasattr(getattr(request, "session", None), "is_empty"):
        _RefreshGuard(request, before_view=before_view).install()


class _RefreshGuard:
    """Works without the response, which does not exist yet when a block renders."""

    def __init__(self, request: Any, *, before_view: bool) -> None:
        self._request, self._session = request, (session := request.session)
        self._unguarded = copy(session)  # reads the store again
        self._save, self._is_empty = session.save, session.is_empty
        self._sent_key = request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
        # The data as it is now, and whether that is also what the request has loaded.
        has_data = before_view or hasattr(session, "_session_cache")
        self._snapshot = deepcopy(_select_data(session)) if has_data else None
        self._is_original = before_view and not session.modified

    def install(self) -> None:
        self._session.save, self._session.is_empty = self._save_changes, self._skip_if_unchanged

    def _save_changes(self, *args: Any, **options: Any) -> None:
        if self._session.session_key is None or self._has_changed():
            self._save(*args, **options)

    def _skip_if_unchanged(self) -> bool:
        """``SessionMiddleware`` does nothing for an empty session that came without a cookie."""
        cookies, name = self._request.COOKIES, conf.settings.SESSION_COOKIE_NAME
        if not self._has_changed():
            cookies.pop(name, None)
            return True
        if self._sent_key is not None:
            cookies[name] = self._sent_key  # an earlier call may have removed it
        return bool(self._is_empty())

    def _has_changed(self) -> bool:
        session = self._session
        if _has_new_key(session, self._sent_key):
            return True
        if not hasattr(session, "_session_cache"):
            return False
        data = _select_data(session)
        if self._snapshot is not None and data != self._snapshot:
            return True
        would_save = session.modified or conf.settings.SESSION_SAVE_EVERY_REQUEST
        if self._is_original or not would_save or data == _select_data(self._stored):
            return False
        # Either the view has changed the data before its first block, or another request has since.
        if _is_signed(session) or self._sent_key is None or session.session_key is None:
            return True
        has_ended = self._unguarded.session_key is None
        return not has_ended and self._is_own_change()

    @cached_property
    def _stored(self) -> dict[str, Any]:
        self._unguarded._session_key = self._sent_key
        return dict(self._unguarded.load()) if self._unguarded.session_key else {}

    def _is_own_change(self) -> bool:
        """A session in the database was saved at its expiry date minus its lifetime."""
        session, tracked = self._session, get_tracked(self._request)
        lifetime = self._stored.get("_session_expiry") or session.get_session_cookie_age()
        if tracked is None or not hasattr(session, "model") or not isinstance(lifetime, int):
            return bool(session.modified)
        rows = session.model.objects.filter(session_key=self._sent_key)
        return not any(
            tracked.started < expiry.timestamp() - lifetime <= time.time()
            for expiry in rows.values_list("expire_date", flat=True)
        )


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
    """Return whether ``cycle_key`` has run, as after a rotation of ``SECRET_KEY``.

    Without the new cookie, the user would be logged out.
    """
    session, sent = request.session, request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
    if not _is_signed(session):
        return _has_new_key(session, sent)
    is_rotating = bool(conf.settings.SECRET_KEY_FALLBACKS)
    return is_rotating and session.session_key != sent and "_auth_user_id" in session


def _has_new_key(session: Any, sent: str | None) -> bool:
    """An expired session has lost its key, and a signed cookie's key is its data and a time."""
    return not _is_signed(session) and session.session_key not in (None, sent)


def _is_signed(session: Any) -> bool:
    return isinstance(session, signed_cookies.SessionStore)
