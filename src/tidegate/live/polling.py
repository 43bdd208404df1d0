"""The stream route under WSGI, where an open stream would hold a WSGI worker."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import sys
import time
from contextlib import suppress
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl

from tidegate._internal.clock import monotonic
from tidegate._internal.serialization import dump_json
from tidegate.channel.frames import stream_error
from tidegate.errors import TidegateError
from tidegate.gateway.reauthorization import STARTED
from tidegate.live.grants import select_channels
from tidegate.live.logs import enable_loggers
from tidegate.live.responder import (
    NO_STORE,
    POLL_HEADERS,
    POLL_TIMEOUT,
    Responder,
    check_expiry,
    describe_failure,
    read_client_options,
)
from tidegate.live.wsgi_options import POLL_INTERVAL
from tidegate.queries.logins import release_login
from tidegate.stream.cursor import given_cursor, read_query_cursor
from tidegate.stream.frames import control_bytes, retry_bytes
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.responses import REVOKED, accepts_event_stream

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from tidegate.gateway import Grant
    from tidegate.live.runtime import Runtime

_LOG: Final = logging.getLogger("tidegate.live")

_SLOW_FAILURE: Final = 0.25
"""A failure that takes this long, such as a broker's own timeout, counts as a timeout."""

_EXACT_CHECKS: Final = 10
"""The first checks repeat the poll that timed out. Later ones leave out its cursor, so that one
unreadable history cannot keep every page from being served."""


class PollResponse(NamedTuple):
    """A complete response, in the order that a Flask view returns."""

    body: bytes
    status: int
    headers: dict[str, str]


def respond_to_poll(
    get_runtime: Callable[[], Runtime[Any]],
    environ: Mapping[str, Any],
    grant: Grant,
    *,
    login: object,
    standby_advice: str,
) -> PollResponse:
    """Return what the request's cursor has missed, or a refusal. Blocks for about 2 s at most.

    After a timeout or a slow failure, polls are refused at once until a background check succeeds.

    Args:
        get_runtime: starts the process's thread if necessary.
        environ: the WSGI request.
        grant: the user and the authorized channel names, as for `LiveService.stream`.
        login: its ``repr`` changes when the client should load its data again.
        standby_advice: how to run several processes on a database that is not their broker.
    """
    try:
        check_expiry(grant)
        selection = select_channels(grant)
    except OpeningDenied as denied:
        return build_denial(denied.status, denied.code, denied.error)
    if problem := find_thread_problem():
        return _refuse(environ, POLL_INTERVAL, _log_once(problem))
    runtime = get_runtime()
    responder: Responder = runtime.service.responder
    refuse = partial(_refuse, environ, responder.meter.interval)
    if runtime.breaker.is_open:
        return refuse("live updates are unavailable; see the server's log")
    client = read_client_options(environ.get("QUERY_STRING", ""), environ.get("HTTP_ACCEPT", ""))
    cursor = _read_cursor(environ)
    waits = selection.query is None or release_login()
    poll = partial(responder.poll, grant, selection, client=client, waits=waits)
    started, polling = monotonic(), runtime.submit(poll(cursor))
    try:
        polled = polling.result(POLL_TIMEOUT)
    except OpeningDenied as denied:
        if denied.code == REVOKED and _is_event_source(environ):
            return PollResponse(b"", 204, dict(NO_STORE))  # this stops its reconnects
        return build_denial(denied.status, denied.code, denied.error)
    except OpeningRefused:
        problem = f"Another process receives this database's events. {standby_advice}"
        return refuse(_log_once(problem))
    except (TimeoutError, TidegateError) as error:
        polling.cancel()
        if monotonic() - started > _SLOW_FAILURE:
            runtime.breaker.trip(partial(_check, poll, cursor))
        return refuse(describe_failure(error))
    body, headers = responder.finish_poll(polled, selection, environ.get(STARTED, started))
    headers["Tidegate-Login"] = hashlib.sha256(repr(login).encode()).hexdigest()[:16]
    return PollResponse(body, 200, headers)


def build_denial(status: int, code: str, error: str) -> PollResponse:
    """Build a JSON error response."""
    headers = {"content-type": "application/json", **NO_STORE}
    return PollResponse(dump_json({"error": error, "code": code}), status, headers)


async def _check(
    poll: Callable[[str | None], Awaitable[object]], cursor: str | None, attempt: int
) -> None:
    with suppress(OpeningDenied, OpeningRefused):  # a prompt refusal holds no worker either
        async with asyncio.timeout(POLL_TIMEOUT):
            await poll(cursor if attempt < _EXACT_CHECKS else None)


def _read_cursor(environ: Mapping[str, Any]) -> str | None:
    if header := environ.get("HTTP_LAST_EVENT_ID"):
        return given_cursor(header.encode("latin-1", "replace"), None)
    return read_query_cursor(parse_qsl(environ.get("QUERY_STRING", "")))


def _is_event_source(environ: Mapping[str, Any]) -> bool:
    return accepts_event_stream([environ.get("HTTP_ACCEPT", "").encode("latin-1", "replace")])


def _refuse(environ: Mapping[str, Any], seconds: float, problem: str) -> PollResponse:
    """Like `tidegate.stream.refuse`, at the usual pace: another process may answer next."""
    if _is_event_source(environ):
        frame = stream_error(int(time.time() * 1000), kind="broker_unavailable", error=problem)
        body = retry_bytes(1000 * seconds) + control_bytes(frame)
        return PollResponse(body, 200, dict(POLL_HEADERS))
    response = build_denial(503, "broker_unavailable", problem)
    response.headers["retry-after"] = str(round(seconds))
    return response


def find_thread_problem() -> str | None:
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
    enable_loggers()
    _LOG.error("Live updates are not running: %s", problem)
    return problem
