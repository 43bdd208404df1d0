"""What Tidegate knows about a GET request of the application, from its start.

A block's tag runs after the view's reads and writes, and never for a redirect. So each framework
has a hook that tracks its requests: in `flask_requests`, `asgi_requests` and
`tidegate.django.requests`. Without a hook, a request has no stamp and its events have no mark.
"""

from __future__ import annotations

import time
from collections import OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate.gateway.publish.side_effects import FIRST_ORDER, SECOND_ORDER, Origin, log_loop
from tidegate.live.pages import timing
from tidegate.live.pages.session_changes import RequestKind

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, MutableMapping

_KEY: Final = "tidegate.request"  # in the WSGI environment or the ASGI scope
_MAX_ADDRESSES: Final = 10_000

_routes: Final[OrderedDict[int, str]] = OrderedDict()
"""The URL patterns of the latest addresses that have rendered a block or served a stream."""


@dataclass(slots=True, kw_only=True)
class TrackedRequest(Origin):
    """A GET request.

    Attributes:
        started: a Unix time before the application saw it.
        is_refresh: its headers say so. Any client can send them.
        asks_for_stream: its headers or its query ask for a stream or a poll.
        page_key: identifies its address among those that have rendered a block.
        stream_key: likewise, among those that have served a stream.
        has_block: it has rendered a block, and has not finished.
        is_script: it asks an ASGI application for one of Tidegate's scripts.
        renews_session: under ASGI, the application counts refreshes and streams as activity.
        loaded_sessions: the encoded data that Django's or Litestar's store has returned, by key.
        stored_session: under Litestar, whether that store was changed.
    """

    started: float
    is_refresh: bool
    asks_for_stream: bool = False
    page_key: int
    stream_key: int
    has_block: bool = False
    is_script: bool = False
    renews_session: bool = False
    loaded_sessions: dict[str, Any] = field(default_factory=dict)
    stored_session: bool = False
    _began: float = field(default_factory=monotonic)

    @property
    def session_rule(self) -> RequestKind | None:
        """The rule for storing its session, or ``None`` if the application decides alone."""
        if self.is_script:
            return RequestKind.SCRIPT
        if self.renews_session:
            return None
        if self.is_stream:
            return RequestKind.STREAM
        return RequestKind.REFRESH if self.is_refresh else None

    def note_block(self, route: str) -> None:
        """Record that this address renders a block, so that its refreshes can slow a loop down."""
        _remember(self.page_key, route)
        self.has_block = True

    def measure_duration(self) -> float:
        """Return the seconds since its start."""
        return monotonic() - self._began

    def estimate_duration(self) -> float:
        """Return the seconds that it will have taken, going by earlier requests of its address."""
        elapsed = self.measure_duration()
        usual = timing.estimate_duration(self.page_key) or elapsed
        # This user's page may cost more than others'. But a first visit may have waited in a crowd.
        return max(usual, elapsed) if self.is_refresh else usual

    def note_stream(self, route: str) -> None:
        """Record that this address serves a stream, and mark the rest of this request."""
        _remember(self.stream_key, route)
        self.mark = SECOND_ORDER
        self.route = route
        self.is_stream = True
        if self.reauthorizing_type:  # published before the request was known to be a stream
            log_loop(self, self.reauthorizing_type, reauthorize=True)

    def finish(self) -> None:
        """Stop marking events, and note how long its page took."""
        self.mark = 0
        self.arrival = None
        if self.has_block:
            self.has_block = False
            timing.record_duration(self.page_key, self.measure_duration())


def track_wsgi_request(environ: MutableMapping[str, Any]) -> TrackedRequest | None:
    """Start tracking a request if it is a GET."""
    if environ.get("REQUEST_METHOD") != "GET":
        return None

    def get_header(name: str) -> str:
        return str(environ.get(f"HTTP_{name.upper().replace('-', '_')}", ""))

    path = environ.get("SCRIPT_NAME", "") + environ.get("PATH_INFO", "")
    environ[_KEY] = tracked = _track(path, environ.get("QUERY_STRING", ""), get_header)
    return tracked


def track_asgi_request(scope: MutableMapping[str, Any]) -> TrackedRequest | None:
    """Start tracking a request if it is a GET."""
    if scope.get("method") != "GET":
        return None
    headers = dict(scope.get("headers", ()))

    def get_header(name: str) -> str:
        return str(headers.get(name.encode(), b"").decode("latin-1"))

    query = scope.get("query_string", b"")
    if isinstance(query, bytes):  # Django's test client passes a string
        query = query.decode("latin-1")
    scope[_KEY] = tracked = _track(scope["path"], query, get_header)
    return tracked


def find_tracked(request: Mapping[str, Any]) -> TrackedRequest | None:
    """Look in a WSGI environment or an ASGI scope."""
    tracked: TrackedRequest | None = request.get(_KEY)
    return tracked


def _track(path: str, query: str, get_header: Callable[[str], str]) -> TrackedRequest:
    host = get_header("host")
    stream_query = frozenset(map(_drop_client_value, query.split("&"))) - {""}
    # One view may answer the same address with a stream or a page.
    asks_for_stream = "text/event-stream" in get_header("accept") or "tidegate_poll=1" in query
    tracked = TrackedRequest(
        started=time.time(),
        is_refresh=bool(get_header("tidegate-refresh")),
        asks_for_stream=asks_for_stream,
        page_key=hash((host, path, query)),
        stream_key=hash((host, path, stream_query)),
    )
    page_route = _routes.get(tracked.page_key) if tracked.is_refresh else None
    stream_route = _routes.get(tracked.stream_key) if asks_for_stream else None
    # A forged header can delay only the side effects of a known page.
    if page_route is not None:
        is_echo = get_header("tidegate-cause") == "side-effect"
        tracked.mark = SECOND_ORDER if is_echo else FIRST_ORDER
        tracked.route = page_route
    elif stream_route is not None:
        tracked.mark = SECOND_ORDER
        tracked.route = stream_route
        tracked.is_stream = True
    elif tracked.is_refresh:
        # Another process may have rendered the page. This mark delays nothing, and with it the
        # loop slows down at the first process that knows the address.
        tracked.mark = FIRST_ORDER
    return tracked


def _remember(key: int, route: str) -> None:
    _routes[key] = route
    with suppress(KeyError):  # another thread has evicted it
        _routes.move_to_end(key)
    if len(_routes) > _MAX_ADDRESSES:
        _routes.popitem(last=False)


def _drop_client_value(parameter: str) -> str:
    """Leave out what changes between the requests of one stream."""
    name = parameter.partition("=")[0]
    if name in ("tidegate_poll", "tidegate_quiet"):
        return ""
    return name if name in ("signed", "channel") else parameter
