"""Tracks Django's requests through its signals, and isolates them under uWSGI."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any, Final

from django.apps import apps
from django.core.exceptions import MiddlewareNotUsed
from django.core.signals import request_finished, request_started
from django.db.models.signals import post_init

from tidegate.gateway.publish.side_effects import context_origin, find_origin, thread_origin
from tidegate.live.pages.requests import (
    TrackedRequest,
    find_tracked,
    track_asgi_request,
    track_wsgi_request,
)
from tidegate.live.wsgi.uwsgi_requests import (
    close_response,
    expire_input_after_requests,
    guard_input,
    is_uwsgi,
    isolate,
)

if TYPE_CHECKING:
    from collections.abc import Callable

__all__ = ["isolate_uwsgi_request"]

UWSGI_MIDDLEWARE: Final = "tidegate.django.requests.isolate_uwsgi_request"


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


def isolate_uwsgi_request(get_response: Callable[[Any], Any]) -> Callable[[Any], Any]:
    """Middleware that keeps a run from reading uWSGI's next request. List it first.

    The app adds it under uWSGI, because no signal has the request. It also works without the app,
    and removes itself under other servers.
    """
    if not is_uwsgi():
        raise MiddlewareNotUsed
    request_started.connect(guard_input)  # a request binds its input before any middleware runs
    request_finished.connect(close_response)
    expire_input_after_requests()

    def middleware(request: Any) -> Any:
        server_environ = getattr(request, "environ", None)  # an ASGI request has none
        if (isolation := isolate(request)) is None:
            return get_response(request)
        if request.META is server_environ:
            request.META = request.environ
        response = None
        try:
            response = get_response(request)
        finally:
            isolation.end_view()
            if response is None:  # the server gets an exception instead
                close_response()
        return response

    return middleware


def list_session_models() -> list[Any]:
    """Return the models in which the project stores its sessions."""
    # Importing a model needs the app registry.
    from django.contrib.sessions.base_session import AbstractBaseSession  # noqa: PLC0415

    return [model for model in apps.get_models() if issubclass(model, AbstractBaseSession)]


@cache
def _listen_to_session_rows() -> None:
    for model in list_session_models():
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
