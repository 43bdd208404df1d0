"""Checks the private names of Django that pages and streams rely on.

Setting an attribute that Django no longer reads would fail silently. Each probe uses objects of
its own, and sends no signal or query.
"""

from __future__ import annotations

import sys
from functools import cache
from io import BytesIO
from typing import Any, Final

from django.contrib.messages import get_messages
from django.contrib.sessions.backends.signed_cookies import SessionStore
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.wsgi import WSGIRequest
from django.db import transaction
from django.http import HttpRequest
from django.middleware.cache import FetchFromCacheMiddleware
from django.middleware.csrf import get_token

from tidegate._internal.private_names import warn_about_private_name
from tidegate.live.pages.submissions import LOST_FORM


@cache
def check_internals() -> None:
    """Log a warning, once, for each name that this Django no longer uses."""
    for name, (probe, effect) in _PROBES.items():
        try:
            works = probe()
        except AttributeError, KeyError, TypeError:  # the probed interface has changed too
            works = False
        if not works:
            warn_about_private_name("Django", name, effect)


def unwrap_request(request: Any) -> Any:
    """Return the request that Django's middleware sees. Django REST framework wraps it."""
    plain = getattr(request, "_request", request)
    rest_requests = sys.modules.get("rest_framework.request")
    if isinstance(plain, getattr(rest_requests, "Request", ())):
        warn_about_private_name(
            "Django REST framework",
            "Request._request",
            "its views' refreshes and polls may restore an old CSRF cookie or consume messages, "
            "and its pages may be cached",
        )
    return plain


def _marks_uncached_request() -> bool:
    request = HttpRequest()
    request.method = "POST"  # the middleware then opens no cache
    FetchFromCacheMiddleware(lambda _: None).process_request(request)
    return hasattr(request, "_cache_update_cache")


def _reads_messages() -> bool:
    request = HttpRequest()
    request._messages = object()
    return get_messages(request) is request._messages


def _keeps_form() -> bool:
    wsgi_request = WSGIRequest({"REQUEST_METHOD": "GET", "wsgi.input": BytesIO()})
    asgi_request = ASGIRequest({"method": "GET", "path": "/"}, BytesIO())
    for request in wsgi_request, asgi_request:
        request.POST  # noqa: B018 - parses the form
        if not hasattr(request, "_post"):
            return False
    return True


def _marks_csrf_cookie() -> bool:
    request = HttpRequest()
    get_token(request)
    return "CSRF_COOKIE" in request.META and "CSRF_COOKIE_NEEDS_UPDATE" in request.META


def _marks_non_atomic_view() -> bool:
    view = transaction.non_atomic_requests(lambda _: None)
    return hasattr(view, "_non_atomic_requests")


def _caches_session() -> bool:
    session = SessionStore()
    session["key"] = "value"
    return "key" in session._session_cache


def _reads_session_key() -> bool:
    session = SessionStore()
    session._session_key = "a session's key"
    return bool(session.session_key == "a session's key")


def _stores_expiry() -> bool:
    session = SessionStore()
    session.set_expiry(60)
    return "_session_expiry" in session


# For each name: a function that tells whether Django uses it, and what happens otherwise.
_PROBES: Final = {
    "_cache_update_cache": (
        _marks_uncached_request,
        "the cache middleware may store live pages, which then stop updating",
    ),
    "_messages": (_reads_messages, "a page's refresh may consume the user's messages"),
    "_post": (_keeps_form, LOST_FORM),
    "CSRF_COOKIE_NEEDS_UPDATE": (
        _marks_csrf_cookie,
        "a slow refresh may restore the CSRF cookie that a login has replaced",
    ),
    "_non_atomic_requests": (
        _marks_non_atomic_view,
        "with ATOMIC_REQUESTS, each request for a stream opens a transaction",
    ),
    "_session_cache": (
        _caches_session,
        "what a refresh or a poll writes to the session is discarded",
    ),
    "_session_key": (
        _reads_session_key,
        "a refresh or a poll may misjudge whether it has changed the session",
    ),
    "_session_expiry": (_stores_expiry, "an open page may keep its user logged in"),
}
