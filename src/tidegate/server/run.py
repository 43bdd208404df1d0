"""Runs the server process: binds the port, announces the URL and serves until stopped."""

from __future__ import annotations

import asyncio
import errno
import gc
import logging
import os
import signal
import socket
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Literal

import uvicorn

from tidegate._internal.extras import needs_extra, require_posix
from tidegate._internal.pid_file import held_pid_file
from tidegate.errors import ServeError, TidegateError
from tidegate.gateway.streams.addresses import LOOPBACK
from tidegate.server.app import create_app
from tidegate.server.events import StartInterrupted
from tidegate.server.supervisor import Supervisor
from tidegate.server.tls import tls_options
from tidegate.stream import DetachProtocol
from tidegate.stream._uvicorn.acceptor import HAS_EPOLL
from tidegate.stream._uvicorn.protocol import SEND_BUFFER
from tidegate.stream._uvicorn.self_check import can_detach
from tidegate.stream._uvicorn.server import FastServer, Server
from tidegate.stream.descriptors import raise_limit
from tidegate.stream.responses import interrupted_response

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from starlette.applications import Starlette
    from starlette.types import ASGIApp, Message, Receive, Scope, Send

    from tidegate.server.settings import ServerSettings


_log = logging.getLogger("tidegate.server")

_LOOP: Final[Literal["asyncio", "uvloop"]] = "asyncio" if sys.platform == "win32" else "uvloop"
_BACKLOG: Final = 2048
_GC_THRESHOLD: Final = 10_000
_OLDER_GC_THRESHOLDS: Final = (1, 43)
"""A middle collection scans 30,000 objects instead of 120,000. Full ones are no more frequent."""
_STOP_SECONDS: Final = 5
_SPARE_SECONDS: Final = 5
_NOT_STARTED: Final = 3
_START_FAILED: Final = "lifespan.startup.failed"
_FAILED: Final = {_START_FAILED, "lifespan.shutdown.failed"}


def serve(settings: ServerSettings, *, announce: Callable[[str], object] | None = None) -> int:
    """Run the server in this thread until SIGTERM, SIGINT or a failure.

    The first signal drains all streams and then stops the server. A second signal stops it
    immediately. With several workers, this process forks and supervises them, so call it before
    starting any threads.

    `announce` receives a line with the URL once the server is reachable, and defaults to printing
    it. If it raises, the server stops gracefully and the exception propagates.

    Returns:
        The exit code: 0 after a signal, or 3 if startup failed for a reason given in the log.

    Raises:
        BrokerUnavailable: the broker did not start.
        ConfigError: the broker is unknown, several workers cannot share it, or a setting needs
            a POSIX system.
        ServeError: the address cannot be bound, or the PID file cannot be written.
        MissingExtra: uvloop or an HTTP/2 dependency is not installed.
    """
    if settings.workers > 1:
        require_posix("--workers")
    if settings.pid_file is not None:
        require_posix("--pid-file")
    with needs_extra("server"):
        import_module(_LOOP)  # fail with a clear error if it is missing
    raise_limit()
    if _has_uvicorn_changed():  # workers inherit the cached result
        _log.warning(
            "Serving with plain uvicorn: the fast path, HTTP/2 and the limits on slow requests "
            "are off."
        )
    application = create_app(settings)
    encryption = tls_options(settings)
    drain = getattr(application.state, "drain", None)
    within = _STOP_SECONDS + _SPARE_SECONDS + (0 if drain is None else drain.seconds)
    with ExitStack() as stack:
        if settings.workers > 1:
            stack.enter_context(closing(application.state.metrics))
        listener = _bind(settings)
        url = _url(settings.host, listener.getsockname()[1], "https" if encryption else "http")
        try:
            # Entered before the listener, so it is held until the port is free again.
            stack.enter_context(held_pid_file(url, seconds=within, path=settings.pid_file))
        except OSError as error:
            listener.close()
            raise ServeError(f"--pid-file cannot be written: {error}") from None
        stack.enter_context(listener)
        run = partial(_run, application, settings, listener, encryption)

        def on_ready() -> None:
            (announce or _print_ready)(f"Tidegate serves {url}")
            _log.info("dashboard: %s/dashboard", url)

        if settings.workers == 1:
            return run(on_ready)
        supervisor = os.getpid()

        # Workers inherit the application, and with it one ticket key, even a generated one.
        def run_worker(index: int, on_started: Callable[[], object]) -> int:
            application.state.worker = index
            if settings.gateway.node is not None:
                application.state.gateway.node.name = f"{settings.gateway.node}-{index}"
            return run(on_started, supervisor=supervisor)

        # One second less, so that `tidegate drain` sees the exit within the promised time.
        Supervisor(
            run_worker, settings.workers, stop_seconds=within - 1, wait_seconds=settings.wait
        ).run(on_ready)
        return 0


def _has_uvicorn_changed() -> bool:
    """Return whether the self-check of uvicorn's internals has failed. It needs epoll."""
    return HAS_EPOLL and not can_detach(DetachProtocol)


def _run(
    application: Starlette,
    settings: ServerSettings,
    listener: socket.socket,
    encryption: Mapping[str, Any],
    on_started: Callable[[], object],
    *,
    supervisor: int | None = None,
) -> int:
    """Serve in this process and return its exit status."""
    app = _QuietApp(application)
    options = {"trusted_proxies": settings.gateway.trusted_proxies, **encryption}
    if _has_uvicorn_changed():
        options["http"] = "auto"  # each of our protocols extends its internals
        server = Server(uvicorn_config(app, **options), on_started, supervisor)
    else:
        # The fast path reads and writes the socket directly, so it cannot use TLS.
        possible = HAS_EPOLL and not encryption
        fast_path = getattr(application.state, "fast_path", None) if possible else None
        server = FastServer(uvicorn_config(app, **options), on_started, supervisor, fast_path)
    application.state.is_stopping = lambda: server.should_exit
    with ExitStack() as stack:
        stack.enter_context(_stopped_by_signals(server))
        stack.enter_context(app.hide_startup_noise())
        stack.callback(gc.unfreeze)
        # By default, a burst of connections would trigger a collection every few streams.
        stack.callback(gc.set_threshold, *gc.get_threshold())
        gc.set_threshold(_GC_THRESHOLD, *_OLDER_GC_THRESHOLDS)
        try:
            server.run([listener])
        except SystemExit:
            # uvicorn exits when lifespan startup fails.
            _log.debug("uvicorn did not start", exc_info=True)
    if isinstance(app.failure, StartInterrupted):
        return 0
    if app.failure is not None:
        raise app.failure
    if server.failure is not None:
        raise server.failure
    return 0 if server.started else _NOT_STARTED


def uvicorn_config(
    app: ASGIApp,
    *,
    loop: Literal["asyncio", "uvloop", "none"] = _LOOP,
    http: type[asyncio.Protocol] | Literal["auto"] = DetachProtocol,
    trusted_proxies: Sequence[str] = LOOPBACK,
    **options: Any,
) -> uvicorn.Config:
    """Build the uvicorn configuration, passing `options` through.

    Forwarded headers are accepted only from `trusted_proxies`.
    """
    return uvicorn.Config(
        app,
        http=http,
        loop=loop,
        ws="none",
        lifespan="on",
        # No per-request logging. The caller configures the loggers.
        access_log=False,
        log_config=None,
        log_level="warning",
        server_header=False,
        forwarded_allow_ips=list(trusted_proxies),
        timeout_graceful_shutdown=_STOP_SECONDS,
        **options,
    )


class _QuietApp:
    """Wraps the application to keep expected failures from logging tracebacks.

    uvicorn logs a traceback for anything that ends a lifespan, even a second Ctrl-C. Startup errors
    that the user can fix are stored in `failure` instead.
    """

    def __init__(self, app: ASGIApp) -> None:
        self._app = app
        self.failure: TidegateError | None = None

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if scope["type"] != "lifespan":
            await self._respond(scope, receive, send)
            return
        failed: Message | None = None

        async def watched(message: Message) -> None:
            nonlocal failed
            if message["type"] in _FAILED:
                failed = message
            else:
                await send(message)

        try:
            await self._app(scope, receive, watched)
        except TidegateError as error:
            if failed is not None and failed["type"] == _START_FAILED:
                self.failure = error
                failed = {**failed, "message": ""}
            raise
        except asyncio.CancelledError:
            # Forced shutdown: the loop is cancelling its remaining tasks.
            if failed is not None:
                failed = {**failed, "message": ""}
            raise
        finally:
            if failed is not None:
                await send(failed)

    async def _respond(self, scope: Scope, receive: Receive, send: Send) -> None:
        began = False

        async def watched(message: Message) -> None:
            nonlocal began
            began = True
            await send(message)

        try:
            await self._app(scope, receive, watched)
        except asyncio.CancelledError:
            # uvicorn cancels requests at its shutdown timeout, and would then log a traceback and
            # respond with 500.
            _log.warning("shutdown interrupted a request: %s", ascii(scope.get("path")))
            if not began and scope["type"] == "http":
                await interrupted_response()(scope, receive, send)

    @contextmanager
    def hide_startup_noise(self) -> Iterator[None]:
        """Suppress uvicorn's generic startup failure message when the cause is known."""

        def should_log(_: logging.LogRecord) -> bool:
            return self.failure is None

        log = logging.getLogger("uvicorn.error")
        log.addFilter(should_log)
        try:
            yield
        finally:
            log.removeFilter(should_log)


@contextmanager
def _stopped_by_signals(server: uvicorn.Server) -> Iterator[None]:
    """Handle stop signals before uvicorn installs its handlers and after it removes them.

    uvicorn re-raises the signal after shutdown. Without a handler, the process would die from the
    signal instead of returning an exit code.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def stop(*_: Any) -> None:
        server.should_exit = True

    before = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _bind(settings: ServerSettings) -> socket.socket:
    host = settings.host
    port = settings.port
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE
        )[0]
    except OSError as error:
        raise ServeError(f"--host {host!a} cannot be resolved: {error}") from None
    listener = socket.socket(family, kind, protocol)
    try:
        if sys.platform != "win32":  # there, two servers could bind one port
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        # Connections inherit this limit. It bounds kernel memory per slow client and exposes such
        # clients sooner.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER)
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        listener.bind(address)
        listener.listen(_BACKLOG)
        listener.setblocking(False)
    except OSError as error:
        listener.close()
        raise ServeError(_describe_bind_error(host, port, error)) from None
    return listener


def _describe_bind_error(host: str, port: int, error: OSError) -> str:
    if error.errno == errno.EADDRINUSE:
        return (
            f"port {port} of {host} is in use; stop the other process, "
            "or choose another port with --port"
        )
    if error.errno == errno.EACCES:
        return f"port {port} needs privileges; choose one above 1023 with --port"
    return f"{host} port {port} cannot be bound: {error.strerror}; see --host and --port"


def _url(host: str, port: int, scheme: str) -> str:
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def _print_ready(line: str) -> None:
    print(line, flush=True)  # noqa: T201 - the startup announcement
