"""Decides for each WSGI request whether it streams, and logs why it does not."""

from __future__ import annotations

import logging
import threading
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.clock import monotonic
from tidegate.live.logs import enable_loggers
from tidegate.live.streams.responder import NO_STORE, POLL_TIMEOUT
from tidegate.live.wsgi.push.body import PushBody
from tidegate.live.wsgi.push.opening import Opening, StreamRequest
from tidegate.live.wsgi.push.reconnects import ReconnectSchedule
from tidegate.live.wsgi.push.servers import CannotPush, check_platform, find_descriptor
from tidegate.live.wsgi.push.sockets import has_spare_descriptors, identify

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from tidegate.live.runtime import Runtime
    from tidegate.live.wsgi.push.capacity import StreamCapacity

_LOG: Final = logging.getLogger("tidegate.live")

_PAUSE_SECONDS: Final = 30.0
"""After a failure, similar requests poll for this long without trying to stream."""

_MAX_PAUSES: Final = 256


class Pushed(NamedTuple):
    """A stream, or a refusal such as that of a stream limit."""

    body: PushBody | bytes
    status: int
    headers: dict[str, str]


class Pusher:
    """Opens the streams of one process. Thread-safe."""

    def __init__(self, capacity: StreamCapacity) -> None:
        self._capacity = capacity  # used only in the service's loop
        self._schedule = ReconnectSchedule()  # used only in the service's loop
        # Guards the next two. It is reentrant, because a body's finalizer can call `_pause`.
        self._lock = threading.RLock()
        self._paused: dict[int, float] = {}  # until when, by `_classify`; the oldest first
        self._logged: set[str] = set()  # the causes, which are constants
        self._slow_until = 0.0  # no request tries to stream until then

    def respond(
        self, runtime: Runtime[Any], request: StreamRequest, poll: Callable[[str | None], bytes]
    ) -> Pushed | None:
        """Return the response, or ``None`` if the request has to poll. Blocks for up to 2 s.

        Args:
            runtime: the service's thread.
            request: an authorized request.
            poll: returns a poll's body, if the stream fails after its head is chosen. It receives
                the cursor for a request that has none.
        """
        environ = request.environ
        if "tidegate_poll=1" in environ.get("QUERY_STRING", ""):
            return None  # a hidden tab, or a client behind a buffering proxy
        kind = _classify(environ)
        if monotonic() < max(self._paused.get(kind, 0.0), self._slow_until):
            return None
        try:
            _check_request(environ)
            fd = find_descriptor(environ)
            file_id = identify(fd)
            if file_id is None:
                return None
            _check_descriptors()
        except CannotPush as cause:
            self._log_once(str(cause))
            return None
        opening = Opening(runtime, self._schedule, self._capacity, request)
        try:
            answer = opening.wait(POLL_TIMEOUT)
        except TimeoutError:
            opening.abandon()
            if not opening.is_cold:  # a slow start is no fault
                self._slow_until = monotonic() + _PAUSE_SECONDS
                self._log_once(f"a stream did not open within {POLL_TIMEOUT:g} s. Check the broker")
            return None
        if answer is None:
            return None  # the process is full, or the poll reports what is unavailable
        if answer.body is not None:
            return Pushed(answer.body, answer.status, answer.headers)
        body = PushBody(
            opening,
            fd,
            file_id,
            poll=partial(poll, answer.headers.get("last-event-id")),
            on_failure=partial(self._pause, kind),
            sends_probe=True,
        )
        # Unlike a stream, the poll that it may become could be cached.
        headers = answer.headers | {"cache-control": NO_STORE["cache-control"]}
        return Pushed(body, answer.status, headers)

    def _pause(self, kind: int, cause: CannotPush) -> None:
        with self._lock:
            self._paused.pop(kind, None)
            self._paused[kind] = monotonic() + _PAUSE_SECONDS
            if len(self._paused) > _MAX_PAUSES:
                del self._paused[next(iter(self._paused))]
        self._log_once(str(cause))

    def _log_once(self, cause: str) -> None:
        with self._lock:
            if cause in self._logged:
                return
            self._logged.add(cause)
        enable_loggers()
        _LOG.warning("A request polls in spite of wsgi_push, because %s.", cause)


def _classify(environ: Mapping[str, Any]) -> int:
    """Group the requests that would fail alike, so that one route or client stops no other."""
    names = "SERVER_PORT", "SERVER_PROTOCOL", "SCRIPT_NAME", "PATH_INFO", "HTTP_ACCEPT_ENCODING"
    return hash(tuple(str(environ.get(name)) for name in names))


def _check_request(environ: Mapping[str, Any]) -> None:
    check_platform()
    has_body = environ.get("CONTENT_LENGTH") not in (None, "", "0")
    if environ.get("REQUEST_METHOD") != "GET" or has_body or "HTTP_TRANSFER_ENCODING" in environ:
        raise CannotPush("only a GET without a body can stream")


def _check_descriptors() -> None:
    if not has_spare_descriptors():
        raise CannotPush(
            "half of the process's file descriptors are in use. Raise the limit, as with "
            "`ulimit -n` or systemd's LimitNOFILE"
        )
