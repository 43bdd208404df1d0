"""Optional middleware for the requests of open pages that reach neither a block nor a stream."""

from __future__ import annotations

from typing import Any

from django.utils.deprecation import MiddlewareMixin

from tidegate.django.requests import get_tracked
from tidegate.django.sessions import (
    guard_response,
    is_guarded_refresh,
    keep_csrf_cookie,
    leave_session_alone,
    watch_session,
)
from tidegate.live.pages.session_changes import RequestKind

__all__ = ["SessionGuardMiddleware"]


class SessionGuardMiddleware(MiddlewareMixin):  # type: ignore[misc]
    """Keeps a refresh or a poll that is redirected or refused from touching the session's cookie.

    List it directly after ``SessionMiddleware``. It also discards the messages that a refused
    refresh queues. Without it, the protection of login sessions has these limits:

    - If a refresh is redirected to the login, Django deletes the expired session cookie. By then,
      that cookie may belong to a new login in another tab.
    - After a refresh has rendered a block, ``session.is_empty()`` can return ``True`` for an
      unchanged session. That is how Tidegate keeps ``SessionMiddleware`` from saving the session.
    - With the session engines ``cache``, ``cached_db`` and ``file``, Tidegate lacks the original
      data if the request has already assigned to the session. It then compares the session with
      the store, so the request can overwrite what another request has stored meanwhile. With
      ``SESSION_SAVE_EVERY_REQUEST``, it always compares the session's lists and dicts in that way.
    """

    def process_request(self, request: Any) -> None:
        """Note what a refresh or a poll loads, before other middleware can change it."""
        tracked = get_tracked(request)
        if is_guarded_refresh(request):
            keep_csrf_cookie(request)
            watch_session(request)
        elif tracked and tracked.asks_for_stream:
            watch_session(request)

    def process_view(self, request: Any, *_: object) -> None:
        """Store no message of a refresh, such as "Please log in". The user did not cause it."""
        tracked = get_tracked(request)
        if tracked and tracked.is_refresh and hasattr(request, "_messages"):
            request._messages.update = lambda _response: None

    def process_response(self, request: Any, response: Any) -> Any:
        """Cover a refresh, and a stream's view that has returned before it called ``stream``."""
        if is_guarded_refresh(request):
            return guard_response(request, response, RequestKind.REFRESH)
        tracked = get_tracked(request)
        is_refused = tracked and tracked.is_stream and response.status_code >= 300
        return leave_session_alone(request, response) if is_refused else response
