"""Optional middleware for the requests of open pages that reach neither a block nor a stream."""

from __future__ import annotations

from typing import Any

from django.utils.deprecation import MiddlewareMixin

from tidegate.django.requests import get_tracked
from tidegate.django.sessions import guard_refresh, leave_session_alone

__all__ = ["SessionGuardMiddleware"]


class SessionGuardMiddleware(MiddlewareMixin):  # type: ignore[misc]
    """Keeps a refresh or a poll that is redirected or refused from touching the session's cookie.

    List it directly after ``SessionMiddleware``.
    """

    def process_request(self, request: Any) -> None:
        """Copy the session of a refresh before the view can change it."""
        guard_refresh(request, before_view=True)

    def process_response(self, request: Any, response: Any) -> Any:
        """Cover a stream's view that has returned before it called ``stream``."""
        tracked = get_tracked(request)
        is_refused = tracked and tracked.is_stream and response.status_code >= 300
        return leave_session_alone(request, response) if is_refused else response
