"""Starts the service for the handlers of ``live.bus`` in a server that runs no lifespan for it.

Only a request tells a server from a script that imports the same application. So the service
starts at the first request to an application that has `Live.channels`, or when any other request
publishes. Under ASGI it runs in the server's event loop, which async handlers share with the
application's connections. Under Flask it runs in the thread of a `Runtime`.

A test client's request to a Flask application with ``testing`` set starts no handlers.
"""

from __future__ import annotations

import asyncio
import logging
import os
import sys
import traceback
from concurrent.futures import Future, wait
from contextlib import suppress
from contextvars import Context
from functools import cache
from typing import TYPE_CHECKING, Any, Final, Protocol

import anyio.from_thread

from tidegate._internal.clock import monotonic
from tidegate._internal.server_processes import is_from_server
from tidegate._internal.testing import memory_only
from tidegate.events.consume.threads import running_loop
from tidegate.live.runtime import find_thread_problem
from tidegate.stream.signals import chain_of_loop

if TYPE_CHECKING:
    from collections.abc import Iterable
    from types import FrameType

    from tidegate.live.runtime import Runtime
    from tidegate.live.service import LiveService


_LOG: Final = logging.getLogger("tidegate.live")
_START_SECONDS: Final = 5.0
"""Requests wait for a start only this long after it began, so that an outage delays few."""

_ASGI_MODULES: Final = ("starlette.routing", "fastapi.routing", "litestar.routes")


class _Binding(Protocol):
    @property
    def service(self) -> LiveService: ...

    def is_under_test(self) -> bool: ...

    def close(self) -> None: ...

    def replace_stopped_service(self) -> None: ...

    def get_runtime(self, *, for_clients: bool) -> Runtime[LiveService]: ...

    def use_flask_app(self, app: Any) -> None: ...


class Start:
    """Starts a service in a loop, retries until it runs, and ends with that service or loop."""

    def __init__(self, service: LiveService, loop: asyncio.AbstractEventLoop) -> None:
        self._service = service
        self._loop = loop
        self._pid = os.getpid()
        self._deadline = monotonic() + _START_SECONDS
        self._tried: Future[None] = Future()  # done after the first attempt
        self._task = Context().run(asyncio.run_coroutine_threadsafe, self._run(), loop)

    @property
    def is_active(self) -> bool:
        """Whether the service is starting or running in this process."""
        return self._pid == os.getpid() and not (self._task.done() or self._loop.is_closed())

    async def wait(self) -> None:
        """Wait briefly for the first attempt, whatever its result."""
        if not self._tried.done() and (seconds := self._deadline - monotonic()) > 0:
            await asyncio.wait([asyncio.wrap_future(self._tried)], timeout=seconds)

    def wait_sync(self) -> None:
        """Blocking `wait`."""
        if running_loop() is not self._loop:
            wait([self._tried], max(0, self._deadline - monotonic()))

    async def _run(self) -> None:
        try:
            has_started = await self._service.try_start()
        finally:
            self._tried.set_result(None)
        if not has_started:
            await self._service.retry_start()
        chain = chain_of_loop()
        drain = _JobDrain(self._service)
        chain.add(drain)
        try:
            await self._service.wait_until_stopped()
        finally:
            chain.remove(drain)


class _JobDrain:
    """Lets running jobs finish at SIGTERM and SIGINT, because no lifespan will."""

    def __init__(self, service: LiveService) -> None:
        self._service = service

    def refuse(self) -> None:
        """Do nothing; requests may publish until the process exits."""

    async def drain(self) -> None:
        with suppress(Exception):  # the jobs stay in the database, and their lease expires
            await self._service.finish_jobs()

    def disconnect(self) -> None:
        """Do nothing; the process is about to exit."""


class HandlerStarter:
    """Decides when a request starts a binding's service. Thread-safe, as two starts are harmless.

    Each ``start`` method returns what a request may wait for, or ``None`` if there is no need.
    """

    def __init__(self, binding: _Binding) -> None:
        self._binding = binding
        self._start: Start | None = None

    @property
    def is_active(self) -> bool:
        """Whether a request has started the service, or is starting it."""
        return self._start is not None and self._start.is_active

    @property
    def is_responsible(self) -> bool:
        """Whether a request has started the service, or has left it stopped for a test."""
        return self.is_active or self._binding.is_under_test()

    def start_in_flask(self, app: Any) -> Start | None:
        """Start for a request to a Flask application."""
        if self._binding.is_under_test():
            self._binding.replace_stopped_service()  # before the view gets its bus
            return None
        if self._binding.service.is_for_test:  # it runs without handlers
            self._binding.close()
            self._binding.replace_stopped_service()
        return self._start_in_thread(app)

    def _start_in_thread(self, app: Any) -> Start | None:
        if self.is_active:
            return self._start
        if not self._has_work() or self._is_running():
            return None
        if problem := find_thread_problem():
            _report_once(problem)
            return None
        self._binding.use_flask_app(app)
        runtime = self._binding.get_runtime(for_clients=False)
        self._start = Start(runtime.service, runtime.loop)
        return self._start

    def start_in_loop(self, loop: asyncio.AbstractEventLoop) -> Start | None:
        """Start for a request that an ASGI server handles in ``loop``."""
        if self.is_active:
            return self._start
        service = self._binding.service
        # The loop takes over from a thread that a gateway operation has started.
        if not self._has_work() or (self._is_running() and service.interim_runtime is None):
            return None
        self._start = Start(service, loop)
        return self._start

    def start_for_publish(self, *, has_tx: bool) -> Start | None:
        """Start if the caller is a request."""
        if self.is_active:
            return self._start
        if not self._has_work() or self._is_running():
            return None
        if (app := _find_serving_flask_app()) is not None:
            if has_tx and self._binding.is_under_test():
                return None  # the insert needs no started bus
            return self._start_in_thread(app)
        loop = _find_serving_loop()
        return None if loop is None else self.start_in_loop(loop)

    def _has_work(self) -> bool:
        """Whether there are handlers that no lifespan starts, outside a test without relays."""
        service = self._binding.service
        return service.has_handlers and not (service.gateway.has_lifespan or memory_only.is_set())

    def _is_running(self) -> bool:
        service = self._binding.service
        return service.gateway.is_running and service.bus.is_started


@cache
def _report_once(problem: str) -> None:
    _LOG.error("The handlers of live.bus do not run in this process. %s", problem)


def _find_serving_flask_app() -> Any:
    """Return the application that is handling a request. A script may push a request context."""
    flask = sys.modules.get("flask")
    if flask is None or not flask.has_request_context():
        return None
    if is_from_server(flask.request.environ) or _has_frame(_list_own_frames(), ("flask.app",)):
        return flask.current_app._get_current_object()  # noqa: SLF001 - documented by Werkzeug
    return None


def _find_serving_loop() -> asyncio.AbstractEventLoop | None:
    """Return the server's loop if an ASGI route has called this, directly or in a thread."""
    if (loop := running_loop()) is not None:
        return loop if _has_frame(_list_own_frames(), _ASGI_MODULES) else None
    try:
        return anyio.from_thread.run_sync(_find_loop_with_request)
    except RuntimeError:  # it is not one of the threads in which Starlette calls plain functions
        return None


def _find_loop_with_request() -> asyncio.AbstractEventLoop | None:
    for task in asyncio.all_tasks():
        graph = asyncio.capture_call_graph(task)
        if graph and _has_frame((entry.frame for entry in graph.call_stack), _ASGI_MODULES):
            return asyncio.get_running_loop()
    return None


def _list_own_frames() -> Iterable[FrameType]:
    return (frame for frame, _ in traceback.walk_stack(sys._getframe()))  # noqa: SLF001


def _has_frame(frames: Iterable[FrameType], modules: tuple[str, ...]) -> bool:
    return any(str(frame.f_globals.get("__name__")).startswith(modules) for frame in frames)
