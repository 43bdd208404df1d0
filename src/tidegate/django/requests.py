"""Tracks Django's requests through its signals, so that a project needs no middleware."""

from __future__ import annotations

from functools import cache
from typing import Any

from django.apps import apps
from django.db.models.signals import post_init

from tidegate.gateway.publish.side_effects import context_origin, find_origin, thread_origin
from tidegate.live.pages.requests import (
    TrackedRequest,
    find_tracked,
    track_asgi_request,
    track_wsgi_request,
)


def start_request(environ: Any = None, scope: Any = None, **_: object) -> None:
    """Receive ``request_started``."""
    _listen_to_session_rows()
    finish_request()  # a test client may not have closed the last response
    if scope is not None:
        thread_origin.origin = track_asgi_request(scope)
    elif environ is not None:  # where greenlets may share a thread
        context_origin.set(track_wsgi_request(environ))


def finish_request(**_: object) -> None:
    """Receive ``request_finished``."""
    if isinstance(tracked := find_origin(), TrackedRequest):
        tracked.finish()
        thread_origin.origin = None
        context_origin.set(None)


@cache
def _listen_to_session_rows() -> None:
    # Importing a model needs the app registry.
    from django.contrib.sessions.base_session import AbstractBaseSession  # noqa: PLC0415

    for model in apps.get_models():
        if issubclass(model, AbstractBaseSession):
            post_init.connect(_note_session_row, sender=model)


def _note_session_row(instance: Any, **_: object) -> None:
    """Keep a request's first row, because middleware may change the data before any view runs."""
    tracked = find_origin()
    if isinstance(tracked, TrackedRequest) and not tracked.loaded_sessions:
        fields = vars(instance)  # reading a deferred field would send a query
        if fields.get("session_key") and fields.get("session_data"):
            tracked.loaded_sessions[fields["session_key"]] = fields["session_data"]


def get_tracked(request: Any) -> TrackedRequest | None:
    """Return what `start_request` has noted about an ``HttpRequest``."""
    return find_tracked(getattr(request, "scope", request.META))


def note_stream(request: Any) -> None:
    """Record that a request is a poll, or opens a stream."""
    if tracked := get_tracked(request):
        tracked.note_stream(describe_route(request))


def describe_route(request: Any) -> str:
    """Return a request's URL pattern."""
    match = getattr(request, "resolver_match", None)
    return f"/{match.route}" if match else str(request.path)
