"""The stream route under WSGI, where an open stream would hold a WSGI worker."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
import time
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl

from msgspec.structs import replace

from tidegate.channel.frames import stream_error
from tidegate.errors import BrokerUnavailable, StreamDenied, TidegateError
from tidegate.gateway.audience import encode_audiences
from tidegate.gateway.polling import Polled, poll_channels
from tidegate.gateway.streams import denial
from tidegate.gateway.subscription.subscription import StreamRequest
from tidegate.live.poll_meter import MIN_INTERVAL
from tidegate.live.service import NO_CACHE_HEADERS
from tidegate.serialization import dump_json
from tidegate.stream.cursor import given_cursor, read_query_cursor
from tidegate.stream.frames import control_bytes, retry_bytes
from tidegate.stream.opening import OpeningDenied
from tidegate.stream.responses import REVOKED, accepts_event_stream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from tidegate.gateway import Grant
    from tidegate.live.runtime import Runtime
    from tidegate.live.service import LiveService

_LOG: Final = logging.getLogger("tidegate.live")

_STARTED: Final = "tidegate.started"
_INTERVAL_MS: Final = round(1000 * MIN_INTERVAL)
_TIMEOUT: Final = 2.0
_TIMED_OUT: Final = f"live updates did not respond within {_TIMEOUT:g} s"
_READ_SECONDS: Final = 1.75
"""A slow replay then returns what it has, before the request stops waiting."""

_SLOW_FAILURE: Final = 0.25
"""A failure that takes this long, such as a broker's own timeout, counts as a timeout."""

_EXACT_CHECKS: Final = 10
"""The first checks repeat the poll that timed out. Later ones leave out its cursor, so that one
unreadable history cannot keep every page from being served."""

_NO_STORE: Final = {"cache-control": "private, no-store, no-transform", **NO_CACHE_HEADERS}
_EVENT_HEADERS: Final = {"content-type": "text/event-stream", **_NO_STORE}


class PollResponse(NamedTuple):
    """A complete response, in the order that a Flask view returns."""

    body: bytes
    status: int
    headers: dict[str, str]


def note_request_start(environ: dict[str, Any] | None = None, **_: object) -> None:
    """Let a poll's cost include the application's middleware and login."""
    if environ is not None:
        environ[_STARTED] = time.monotonic()


def respond_to_poll(
    get_runtime: Callable[[], Runtime[Any]],
    environ: Mapping[str, Any],
    grant: Grant,
    *,
    login: object,
    standby_advice: str,
) -> PollResponse:
    """Return what the request's cursor has missed, or a refusal. Blocks for about 2 s at most.

    After a timeout, polls are refused at once until a background check succeeds.

    Args:
        get_runtime: starts the process's thread if necessary.
        environ: the WSGI request.
        grant: the user and the authorized channel names, as for `LiveService.stream`.
        login: its ``repr`` changes when the client should load its data again.
        standby_advice: how to run several processes on a database that is not their broker.
    """
    if grant.expires is not None and grant.expires <= time.time():
        return build_denial(401, "token_expired", "your credentials have expired")
    if problem := _find_thread_problem():
        return _refuse(environ, _log_once(problem))
    runtime = get_runtime()
    try:
        names = runtime.service.encode_channels(grant.subscribe)
    except OpeningDenied as denied:
        return build_denial(denied.status, denied.code, denied.error)
    request = StreamRequest(channels=names, cursor=_read_cursor(environ), tags=grant.tags)
    if runtime.breaker.is_open:
        return _refuse(environ, _TIMED_OUT)
    poll = partial(_poll, runtime.service, environ, grant, standby_advice)
    started, polling = time.monotonic(), runtime.submit(poll(request))
    try:
        response = polling.result(_TIMEOUT)
    except (TimeoutError, TidegateError) as error:
        polling.cancel()
        if time.monotonic() - started > _SLOW_FAILURE:
            runtime.breaker.trip(partial(_check, poll, request))
        return _refuse(environ, _describe_failure(error))
    if isinstance(response, Polled):
        pace = runtime.meter.record(names, environ.get(_STARTED, started), time.monotonic())
        retry = retry_bytes(round(1000 * pace.interval) if response.complete else 0)
        body = retry + encode_audiences(pace.audiences.items()) + response.frames
        response = PollResponse(body, 200, {**_EVENT_HEADERS, "last-event-id": response.start})
    response.headers["Tidegate-Login"] = hashlib.sha256(repr(login).encode()).hexdigest()[:16]
    return response


def build_denial(status: int, code: str, error: str) -> PollResponse:
    """Build a JSON error response."""
    headers = {"content-type": "application/json", **_NO_STORE}
    return PollResponse(dump_json({"error": error, "code": code}), status, headers)


async def _poll(
    service: LiveService,
    environ: Mapping[str, Any],
    grant: Grant,
    standby_advice: str,
    request: StreamRequest,
) -> Polled | PollResponse:
    """Raises `TimeoutError` or `TidegateError` if the service or the broker is unavailable."""
    gateway = service.gateway
    deadline = asyncio.get_running_loop().time() + _READ_SECONDS
    try:
        await service.start()  # if this poll is cancelled, it continues for a later one
        await gateway.node.wake()
        if gateway.node.standby is not None:
            problem = f"Another process receives this database's events. {standby_advice}"
            return _refuse(environ, _log_once(problem))
        if gateway.revocations.is_revoked(grant):
            if _is_event_source(environ):
                return PollResponse(b"", 204, dict(_NO_STORE))  # this stops its reconnects
            return build_denial(403, REVOKED, "your credentials have been revoked")
        return await poll_channels(gateway.node, request, deadline=deadline)
    except StreamDenied as denied:
        refusal = denial(denied)
        return build_denial(403, "unknown_namespace", refusal.error)


async def _check(
    poll: Callable[[StreamRequest], Awaitable[object]], request: StreamRequest, attempt: int
) -> None:
    async with asyncio.timeout(_TIMEOUT):
        await poll(request if attempt < _EXACT_CHECKS else replace(request, cursor=None))


def _describe_failure(error: Exception) -> str:
    if isinstance(error, BrokerUnavailable):
        return "the broker is unavailable"
    if isinstance(error, TidegateError):
        return "live updates could not start; see the server's log"
    return _TIMED_OUT


def _read_cursor(environ: Mapping[str, Any]) -> str | None:
    if header := environ.get("HTTP_LAST_EVENT_ID"):
        return given_cursor(header.encode("latin-1", "replace"), None)
    return read_query_cursor(parse_qsl(environ.get("QUERY_STRING", "")))


def _is_event_source(environ: Mapping[str, Any]) -> bool:
    return accepts_event_stream([environ.get("HTTP_ACCEPT", "").encode("latin-1", "replace")])


def _refuse(environ: Mapping[str, Any], problem: str) -> PollResponse:
    """Like `tidegate.stream.refuse`, with a short delay: another process may answer next."""
    if _is_event_source(environ):
        frame = stream_error(int(time.time() * 1000), kind="broker_unavailable", error=problem)
        body = retry_bytes(_INTERVAL_MS) + control_bytes(frame)
        return PollResponse(body, 200, dict(_EVENT_HEADERS))
    response = build_denial(503, "broker_unavailable", problem)
    response.headers["retry-after"] = str(_INTERVAL_MS // 1000)
    return response


def _find_thread_problem() -> str | None:
    """Return why this server cannot run an event loop in a thread, if it cannot."""
    if (uwsgi := sys.modules.get("uwsgi")) and not getattr(uwsgi, "has_threads", True):
        return "Live updates need a thread. Set enable-threads = true in uWSGI's configuration."
    gevent, eventlet = sys.modules.get("gevent.monkey"), sys.modules.get("eventlet.patcher")
    if (gevent and gevent.is_module_patched("threading")) or (
        eventlet and eventlet.is_monkey_patched("thread")
    ):
        # Every greenlet would see the running loop, and Django would refuse their queries.
        return (
            "Live updates need a real thread, but gevent or eventlet has replaced threads. "
            "Proxy this path to sync or gthread workers."
        )
    return None


@cache
def _log_once(problem: str) -> str:
    _LOG.error("%s", problem)
    return problem
