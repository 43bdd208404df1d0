"""Applies `tidegate.live.pages.session_changes` to Django's sessions.

``SessionMiddleware`` has no way to skip a save. Where the response exists, its ``set_cookie`` and
the session's ``save`` are replaced. A block renders before that, so without
``SessionGuardMiddleware`` it replaces ``is_empty``. Only the objects of the one request change.
"""

from __future__ import annotations

from copy import copy, deepcopy
from functools import partial
from typing import Any, Final

from django import conf
from django.contrib.messages.storage.session import SessionStorage
from django.contrib.sessions.backends import signed_cookies
from django.contrib.sessions.backends.base import SessionBase
from django.contrib.sessions.middleware import SessionMiddleware
from django.http import HttpResponse

from tidegate.django.conf import read_settings
from tidegate.django.internals import check_internals
from tidegate.django.requests import get_tracked
from tidegate.live.pages.blocks import REFRESH_HEADER
from tidegate.live.pages.session_changes import RequestKind, should_store

_NOT_DATA: Final = (SessionStorage.session_key, "_session_expiry")
"""Nobody sees the messages of a refresh, and ``set_expiry`` only renews the session."""


def leave_session_alone(request: Any, response: Any) -> Any:
    """Return a stream's or a poll's response, after which only a changed session is stored."""
    is_stream = response.streaming or hasattr(request, "scope")
    is_activity = request.method not in ("GET", "HEAD") or read_settings().renew_sessions
    if is_stream and is_activity:
        return response
    guard_response(request, response, RequestKind.STREAM)
    if response.status_code >= 500:
        _store_despite_error(request, response)
    return response


def guard_response(request: Any, response: Any, kind: RequestKind) -> Any:
    """Return the response, for which ``SessionMiddleware`` now stores only what ``kind`` allows."""
    check_internals()
    keep_csrf_cookie(request)
    watch = watch_session(request)
    if watch is None or isinstance(response.set_cookie, _CookieFilter):
        return response
    save = request.session.save

    def save_changes(*args: Any, **options: Any) -> None:
        if watch.should_store(kind):
            save(*args, **options)

    request.session.save = save_changes
    response.set_cookie = _CookieFilter(response, partial(watch.should_store, kind))
    return response


def guard_block(request: Any) -> None:
    """If a refresh renders this block, store its session only after a change. Idempotent.

    This sends no query, because an async view renders in the event loop.
    """
    if not is_guarded_refresh(request) or hasattr(request, "_tidegate_session"):
        return  # an earlier block or ``SessionGuardMiddleware`` takes care of it
    keep_csrf_cookie(request)
    if (watch := watch_session(request)) is None:
        return
    session = request.session
    is_empty = session.is_empty
    name = conf.settings.SESSION_COOKIE_NAME

    def skip_if_unchanged() -> bool:
        """``SessionMiddleware`` does nothing for an empty session that came without a cookie."""
        would_act = is_empty() or session.modified or conf.settings.SESSION_SAVE_EVERY_REQUEST
        if would_act and not watch.should_store(RequestKind.REFRESH):
            request.COOKIES.pop(name, None)
            return True
        if watch.sent_key is not None:
            request.COOKIES[name] = watch.sent_key  # an earlier call may have removed it
        return bool(is_empty())

    session.is_empty = skip_if_unchanged


def is_guarded_refresh(request: Any) -> bool:
    """Return whether the request is a refresh that does not count as its user's activity."""
    is_refresh = request.method == "GET" and REFRESH_HEADER in request.headers
    return is_refresh and not read_settings().renew_sessions


def watch_session(request: Any) -> SessionWatch | None:
    """Start to note what the request loads, if it has a session of Django's. Idempotent."""
    if not isinstance(getattr(request, "session", None), SessionBase):
        return None
    if not hasattr(request, "_tidegate_session"):
        request._tidegate_session = SessionWatch(request)
    watch: SessionWatch = request._tidegate_session
    return watch


class SessionWatch:
    """Compares a request's session with the data that the request has loaded."""

    def __init__(self, request: Any) -> None:
        session = request.session
        self.sent_key: str | None = request.COOKIES.get(conf.settings.SESSION_COOKIE_NAME)
        self._session = session
        self._is_signed = isinstance(session, signed_cookies.SessionStore)
        self._reader = copy(session)  # reads the store again, and leaves the session as it is
        # The data as loaded. It is `None` before the load, or if the application may have changed
        # the data before this object could copy it.
        self._original: dict[str, Any] | None = None
        # The keys whose list or dict may have been changed in place before that copy. Only the
        # store can tell, and `should_store` asks it once.
        self._doubtful_keys: list[str] = []

        tracked = get_tracked(request)
        row = tracked.loaded_sessions.get(self.sent_key or "") if tracked else None
        if not hasattr(session, "_session_cache"):
            self._copy_at_load()
        elif row is not None:
            self._original = session.decode(row)
        elif not session.modified and not self._is_signed:
            self._original = deepcopy(session._session_cache)
            if conf.settings.SESSION_SAVE_EVERY_REQUEST:  # such a change then needs no `modified`
                self._doubtful_keys = [
                    key for key, value in session.items() if isinstance(value, list | dict)
                ]

    def should_store(self, kind: RequestKind) -> bool:
        """Return whether to save the session, and to set or delete its cookie."""
        session = self._session
        if not self._is_signed and session.session_key not in (None, self.sent_key):
            return True  # ``cycle_key`` has deleted the old key, so the user needs the new cookie
        if not hasattr(session, "_session_cache"):
            return False
        if self._original is None:
            self._original = self._read_store()
        elif self._doubtful_keys:
            stored = self._read_store()
            self._original |= {key: stored[key] for key in self._doubtful_keys if key in stored}
            self._doubtful_keys = []
        return should_store(
            kind, _select_data(self._original), _select_data(session._session_cache)
        )

    def _copy_at_load(self) -> None:
        load = self._session.load
        load_async = self._session.aload

        def keep_copy(data: dict[str, Any]) -> dict[str, Any]:
            if self._original is None:
                self._original = deepcopy(data)
            return data

        async def load_and_copy() -> dict[str, Any]:
            return keep_copy(await load_async())

        self._session.load = lambda: keep_copy(load())
        self._session.aload = load_and_copy

    def _read_store(self) -> dict[str, Any]:
        """A signed cookie gives the loaded data. A cache or a file may have changed since."""
        self._reader._session_key = self.sent_key
        if self._reader.session_key is None:
            return {}
        if self._is_signed or self._reader.exists(self.sent_key):
            return dict(self._reader.load())
        if self._session.session_key is None:  # it had expired, or this request has ended it
            return {}
        return dict(self._session._session_cache)  # a logout elsewhere must not be undone


class _CookieFilter:
    """Replaces a response's ``set_cookie``, which ``delete_cookie`` calls too."""

    def __init__(self, response: Any, allows_session: partial[bool]) -> None:
        self._response = response
        self._allows_session = allows_session

    def __call__(self, key: str, *args: Any, **options: Any) -> None:
        if key != conf.settings.SESSION_COOKIE_NAME or self._allows_session():
            type(self._response).set_cookie(self._response, key, *args, **options)

    def __reduce__(self) -> tuple[Any, ...]:
        """A page cache pickles the response, and its copy belongs to other requests."""
        return partial, (type(self._response).set_cookie, self._response)


def _store_despite_error(request: Any, response: Any) -> None:
    """Django saves no session after a 503. But a busy gateway must not cost the user a token."""
    watch = watch_session(request)
    if watch is not None and watch.should_store(RequestKind.STREAM):
        success = HttpResponse()
        SessionMiddleware(lambda _: success).process_response(request, success)
        response.cookies.update(success.cookies)


def _select_data(data: dict[str, Any]) -> dict[str, Any]:
    return {key: value for key, value in data.items() if key not in _NOT_DATA}


def keep_csrf_cookie(request: Any) -> None:
    """Sending the old secret again would undo its rotation by a login."""
    sent = request.COOKIES.get(conf.settings.CSRF_COOKIE_NAME)
    if sent and not isinstance(request.META, _Meta):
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
