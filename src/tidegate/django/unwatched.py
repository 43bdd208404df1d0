"""With ``DEBUG``, logs the tables that a refresh reads and nothing watches.

Django sends a request's signals and runs its queries in one thread, also under ASGI.
"""

from __future__ import annotations

import threading
from typing import Any, Final

from django import conf
from django.core.signals import request_finished

from tidegate.capture.django.statements import install_compilers
from tidegate.capture.reads import Recorder, recorders
from tidegate.capture.unwatched import log_unwatched
from tidegate.django.publishing import store_captured

_logged: Final[set[str]] = set()
_paths: Final[dict[int, str]] = {}
"""Of the running refreshes, by thread."""


def observe_queries() -> None:
    """Let recorders see the project's queries, even if it watches no model. Idempotent."""
    install_compilers(store_captured)


def start_refresh(environ: Any = None, scope: Any = None, **_: object) -> None:
    """Receive ``request_started``, and record the request's queries if it is a refresh."""
    if not conf.settings.DEBUG:
        return
    _finish_refresh()  # a test client may have closed the last response in another thread
    if environ and "HTTP_TIDEGATE_REFRESH" in environ:
        path = environ.get("PATH_INFO", "")
    elif scope and b"tidegate-refresh" in dict(scope.get("headers", ())):
        path = scope["path"]
    else:
        return
    observe_queries()
    request_finished.connect(_finish_refresh)
    thread = threading.get_ident()
    _paths[thread], recorders[thread] = path, Recorder(lambda: threading.get_ident() == thread)


def note_channel(channel: str) -> None:
    """Record that the current refresh's page follows a channel."""
    if (recorder := recorders.get(threading.get_ident())) is not None:
        recorder.channels.add(channel)


def _finish_refresh(**_: object) -> None:
    if (thread := threading.get_ident()) in _paths:
        log_unwatched(recorders.pop(thread), _paths.pop(thread), _logged, 'TIDEGATE["UNWATCHED"]')
