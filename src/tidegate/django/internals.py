"""Checks the private attributes of Django that pages rely on. Setting them fails silently."""

from __future__ import annotations

import logging
from functools import cache

import django
from django.contrib.messages import get_messages
from django.contrib.sessions.backends.signed_cookies import SessionStore
from django.db import transaction
from django.http import HttpRequest
from django.middleware.cache import FetchFromCacheMiddleware
from django.middleware.csrf import get_token


@cache
def check_internals() -> None:
    """Log a warning, once, for each name that this Django no longer uses."""
    request = HttpRequest()
    request.method = "POST"
    request._messages = object()
    get_token(request)
    session = SessionStore()
    session["key"] = "value"
    session._session_key = "a session's key"
    FetchFromCacheMiddleware(lambda _: None).process_request(request)
    view = transaction.non_atomic_requests(lambda _: None)
    for name, works, effect in (
        (
            "_cache_update_cache",
            hasattr(request, "_cache_update_cache"),
            "the cache middleware may store live pages, which then stop updating",
        ),
        (
            "_messages",
            get_messages(request) is request._messages,
            "a page's refresh may consume the user's messages",
        ),
        (
            "_non_atomic_requests",
            hasattr(view, "_non_atomic_requests"),
            "with ATOMIC_REQUESTS, each request for a stream opens a transaction",
        ),
        (
            "_session_cache",
            getattr(session, "_session_cache", None) == {"key": "value"},
            "what a refresh or a poll writes to the session is discarded",
        ),
        (
            "_session_key",
            session.session_key == "a session's key",
            "a refresh or a poll may misjudge whether it has changed the session",
        ),
        (
            "CSRF_COOKIE_NEEDS_UPDATE",
            {"CSRF_COOKIE", "CSRF_COOKIE_NEEDS_UPDATE"} <= request.META.keys(),
            "a slow refresh may restore the CSRF cookie that a login has replaced",
        ),
    ):
        if not works:
            logging.getLogger("tidegate.live").warning(
                "Django %s no longer uses %s, so %s. Upgrade Tidegate.",
                django.get_version(),
                name,
                effect,
            )
