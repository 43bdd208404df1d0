"""Warns if django-cors-headers lets a page open its stream, but blocks every reconnect.

A system check cannot do this, because it does not know whether other origins read streams.
"""

from __future__ import annotations

import logging
import re
import sys
from functools import cache
from importlib import import_module
from typing import Any, Final

from django.conf import settings

_LOG: Final = logging.getLogger("tidegate.live")


def check_allowed_headers(request: Any) -> None:
    """Log once if a stream's request is from another origin, which may not resume it."""
    origin = request.headers.get("Origin")
    if not origin or "corsheaders.middleware" not in sys.modules:
        return
    # Without the scheme, because Django may not know that its proxy has received HTTPS.
    if origin.partition("://")[2] == request.headers.get("Host"):
        return
    if not re.match(getattr(settings, "CORS_URLS_REGEX", ""), request.path_info):
        return  # something else handles CORS for this path
    defaults = import_module("corsheaders.defaults").default_headers
    allowed = {name.lower() for name in getattr(settings, "CORS_ALLOW_HEADERS", defaults)}
    # Browsers accept the wildcard only for a request without credentials.
    allows_all = "*" in allowed and not request.headers.get("Cookie")
    if "last-event-id" not in allowed and not allows_all:
        _warn_once()


@cache
def _warn_once() -> None:
    _LOG.warning(
        "A page on another origin has requested a stream, but django-cors-headers does not allow "
        "the header Last-Event-ID, so the page cannot reconnect or poll. Set CORS_ALLOW_HEADERS = "
        '(*corsheaders.defaults.default_headers, "last-event-id").'
    )
