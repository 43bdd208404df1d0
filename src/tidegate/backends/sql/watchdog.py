"""Tells a silent SQL connection from a slow statement, with any driver.

When a response is overdue, a thread asks the server about that session on a new connection. If the
session is not working on anything, the thread shuts the socket down, which fails the waiting call,
and ends the session, which releases its locks.

On Windows, where a socket is no file descriptor, nothing is watched and only timeouts apply.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import sys
import threading
import time
from collections import deque
from concurrent.futures import Future
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    import asyncio
    from collections.abc import Callable, Container, Iterator, Sequence


PROBE_TIMEOUT: Final = 4
SILENT: Final = "the connection stopped responding and was closed"

_LOG: Final = logging.getLogger("tidegate.events")
# Waits are counted in ticks, so that a blocked event loop or a suspended process adds nothing.
_TICK: Final = 0.5
_PROBE_TICKS: Final = 4
_UNSURE_TICKS: Final = 20
_MAX_UNANSWERED: Final = 2
_PING_AFTER: Final = 5.0
_MAX_ORPHANS: Final = 1000
# These drivers have no `fileno()`, and keep their socket in one of these attributes.
_PRIVATE_SOCKET_DRIVERS: Final = ("aiomysql", "asyncmy", "asyncpg", "pymysql")
_SOCKET_ATTRIBUTES: Final = ("_transport", "_writer", "_sock")

# A session's key is its id and a value that another server's session with that id will not have.
_POSTGRES_KEY: Final = "pid || '/' || coalesce(extract(epoch FROM backend_start)::text, '')"
_SESSIONS: Final = {
    "postgresql": f"SELECT {_POSTGRES_KEY}, "  # noqa: S608
    "coalesce(state, '') !~ '^idle' AND wait_event_type IS DISTINCT FROM 'Client', "
    "coalesce(state_change > now() - interval '1s', usename IS DISTINCT FROM session_user) "
    "FROM pg_stat_activity WHERE datname = current_database()",
    "mysql": "SHOW PROCESSLIST",
}
_END_SESSION: Final = {
    "postgresql": "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "  # noqa: S608
    f"WHERE {_POSTGRES_KEY} = '{{key}}'",
    "mysql": "KILL {id}",
}


class ConnectionWatch:
    """One connection. Call `begin` and `end` around each request, or use it as a context manager.

    Attributes:
        key: identifies the server's session; ``None`` behind a pooler.
        silent: whether the watchdog closed the connection.
    """

    def __init__(
        self, watchdog: Watchdog, driver: Any, loop: asyncio.AbstractEventLoop | None = None
    ) -> None:
        self.watchdog = watchdog
        self.key: str | None = None
        self.silent = False
        self.ticks = self.probe_at = self.unanswered = self.misses = 0
        self._loop = loop
        self._ticking = False
        self._traffic = b""
        self._only_if: Callable[[], bool] | None = None
        self._opened_at = self._used_at = monotonic()
        self._socket: tuple[int, int] | None = None
        if sys.platform != "win32":
            self._socket = _identify_socket(driver)

    def __enter__(self) -> None:
        self.begin()

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        self.end(error)

    @property
    def outdated(self) -> bool:
        """Whether the connection is older than a fault, and so probably shares it."""
        return self._opened_at <= self.watchdog.failed_at

    def identify(self, connection: Any, driver: Any) -> None:
        """Read the session's key through a DBAPI connection."""
        dialect = self.watchdog.dialect
        with self, closing(connection.cursor()) as cursor:
            if dialect == "mysql":
                cursor.execute("SELECT CONNECTION_ID()")
                announced = driver.thread_id()
                if cursor.fetchone()[0] != announced:
                    return
                cursor.execute(_SESSIONS[dialect])
            else:
                is_psycopg = hasattr(driver, "info")
                announced = driver.info.backend_pid if is_psycopg else driver.get_server_pid()
                cursor.execute(f"{_SESSIONS[dialect]} AND pid = pg_backend_pid()")
            keys = _parse_sessions(dialect, cursor.fetchall())
        for key in keys:
            number, _, rest = key.partition("/")
            if rest and number == str(announced):  # a pooler makes up its own ids
                self.key = key

    def begin(self, only_if: Callable[[], bool] | None = None) -> None:
        """Expect a response; with ``only_if``, whenever that returns true."""
        self._only_if = only_if
        self._restart()
        if self._socket is not None:
            self.watchdog.add(self)

    def end(self, error: BaseException | None = None) -> None:
        """Expect nothing more. If the watchdog caused ``error``, add `SILENT` to its notes."""
        self.watchdog.waiting.discard(self)
        self.ticks, self._used_at = 0, monotonic()
        if error is not None and self.silent:
            error.add_note(SILENT)

    def needs_ping(self) -> bool:
        """Return whether an idle connection may have been closed. Sends nothing."""
        if monotonic() - self._used_at > _PING_AFTER:
            return True
        if self._socket is None:
            return False
        poll = select.poll()
        poll.register(self._socket[0], select.POLLIN)
        return bool(poll.poll(0)) or not self._is_socket(self._socket[0])

    def tick(self) -> None:
        """Count a tick of waiting, once the connection's event loop has run."""
        if self.check_traffic() and not self._ticking:
            self._ticking = True
            try:
                self._loop.call_soon_threadsafe(self._count) if self._loop else self._count()
            except RuntimeError:  # the loop is closed
                self.end()

    def check_traffic(self) -> bool:
        """Restart the wait if bytes have moved. Return whether the socket is open."""
        try:
            with self._borrow() as sock:
                if sys.platform == "linux" and sock.family != socket.AF_UNIX:
                    # tcpi_bytes_acked and tcpi_bytes_received
                    traffic = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 136)[120:]
                    if traffic != self._traffic:
                        self._traffic = traffic
                        self._restart()
                with suppress(BlockingIOError):
                    if sock.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT):
                        self._restart()
        except OSError:
            self.end()
            return False
        if self._only_if is not None and not self._only_if():
            self._restart()
        return True

    def abort(self) -> None:
        """Fail the waiting call."""
        self.silent = True
        self.end()
        with suppress(OSError), self._borrow() as sock:
            sock.shutdown(socket.SHUT_RDWR)

    def _restart(self) -> None:
        self.ticks = self.unanswered = self.misses = 0
        self.probe_at = _PROBE_TICKS

    def _count(self) -> None:
        self.ticks += 1
        self._ticking = False

    def _is_socket(self, fd: int) -> bool:
        try:
            return self._socket is not None and os.fstat(fd).st_ino == self._socket[1]
        except OSError:
            return False

    @contextmanager
    def _borrow(self) -> Iterator[socket.SocketType]:
        """Duplicate the socket. The driver may close it at any time, and its number be reused."""
        if self._socket is None or not self._is_socket(self._socket[0]):
            raise ConnectionError
        fd = os.dup(self._socket[0])
        if not self._is_socket(fd):
            os.close(fd)
            raise ConnectionError
        # With this flag, Python leaves the shared blocking mode alone.
        kind = socket.SOCK_STREAM | getattr(socket, "SOCK_NONBLOCK", 0)
        with closing(socket.SocketType(type=kind, fileno=fd)) as sock:
            yield sock


class Watchdog:
    """Watches the connections to one database. Its thread runs only while there are requests.

    Args:
        name: the database's name in the log.
        dialect: ``postgresql`` or ``mysql``.
        query: returns a statement's rows from a new connection. It may block.
        max_misses: how often to look for a session, since a load balancer may pick another server.
    """

    def __init__(
        self, name: str, dialect: str, query: Callable[[str], Sequence[Any]], max_misses: int = 2
    ) -> None:
        self.dialect = dialect
        self.waiting: set[ConnectionWatch] = set()
        self.failed_at = float("-inf")
        self._name = name
        self._query = query
        self._max_misses = max_misses
        self._orphans: deque[str] = deque(maxlen=_MAX_ORPHANS)
        self._lock = threading.Lock()
        self._thread: threading.Thread | None = None
        self._used = False
        if dialect == "mysql":
            logging.getLogger("asyncmy").addFilter(_is_not_about_probe)

    def add(self, watch: ConnectionWatch) -> None:
        """Watch a request until `ConnectionWatch.end`."""
        self.waiting.add(watch)
        self._start()

    def abandon(self, watch: ConnectionWatch) -> None:
        """End a discarded connection's session, whose server may not notice the disconnect."""
        if watch.key is not None:
            self._orphans.append(watch.key)
            self._start()

    def replace_all(self) -> None:
        """Mark every open connection as `ConnectionWatch.outdated`."""
        self.failed_at = monotonic()

    def close(self) -> None:
        """Stop trying to end abandoned sessions."""
        self._orphans.clear()

    def _start(self) -> None:
        with self._lock:
            self._used = True
            if self._thread is None or not self._thread.is_alive():  # after a fork
                self._thread = threading.Thread(target=self._run, name="tidegate-sql", daemon=True)
                self._thread.start()

    def _run(self) -> None:
        while True:
            time.sleep(_TICK)
            with self._lock:
                if not (self._used or self.waiting or self._orphans):
                    self._thread = None
                    return
                self._used = False
            waiting = self.waiting.copy()
            for watch in waiting:
                watch.tick()
            if self._orphans or any(watch.ticks >= watch.probe_at for watch in waiting):
                self._probe([watch for watch in waiting if watch.ticks >= _PROBE_TICKS])

    def _probe(self, overdue: list[ConnectionWatch]) -> None:
        orphans = set(self._orphans)
        for watch in overdue:
            watch.probe_at = watch.ticks + _PROBE_TICKS
        try:
            sessions = _parse_sessions(self.dialect, self._ask(_SESSIONS[self.dialect]))
        except TimeoutError:
            for watch in overdue:
                watch.unanswered += 1
                if watch.key and watch.unanswered >= _MAX_UNANSWERED:  # a pooler may just be busy
                    self._abort(watch)
            return
        except Exception as error:  # noqa: BLE001 - a full server still runs its statements
            _LOG.debug("Cannot check the sessions of the database %s: %s", self._name, error)
            time.sleep(_TICK)
            return
        for watch in overdue:
            watch.unanswered = 0
            if self._is_silent(watch, sessions) and self._abort(watch) and watch.key:
                orphans.add(watch.key)
        self._end_sessions(orphans, sessions)

    def _is_silent(self, watch: ConnectionWatch, sessions: dict[str, tuple[bool, bool]]) -> bool:
        if watch.key is None:
            any_slow = any(working and not changed for working, changed in sessions.values())
            return watch.ticks >= _UNSURE_TICKS and not any_slow
        # PostgreSQL shows only the id of another role's session.
        if state := sessions.get(watch.key) or sessions.get(watch.key.partition("/")[0] + "/"):
            watch.misses = 0
            return not any(state)
        watch.misses += 1
        watch.probe_at = _PROBE_TICKS
        return watch.misses >= self._max_misses

    def _end_sessions(self, orphans: set[str], sessions: Container[str]) -> None:
        for key in orphans:
            try:
                if key in sessions:
                    self._ask(_END_SESSION[self.dialect].format(key=key, id=key.partition("/")[0]))
            except OSError:
                return
            except Exception as error:  # noqa: BLE001 - usually it has ended meanwhile
                _LOG.debug("Cannot end a session of the database %s: %s", self._name, error)
            with suppress(ValueError):
                self._orphans.remove(key)

    def _abort(self, watch: ConnectionWatch) -> bool:
        if not watch.check_traffic() or watch.ticks < _PROBE_TICKS:
            return False  # the response arrived during the probe
        _LOG.warning("A connection to the database %s stopped responding; replacing it", self._name)
        self.replace_all()
        self.abandon(watch)
        watch.abort()
        return True

    def _ask(self, statement: str) -> Sequence[Any]:
        """Run a query in another thread, because name lookups and some drivers have no timeout."""
        result: Future[Sequence[Any]] = Future()

        def run() -> None:
            try:
                result.set_result(self._query(statement))
            except Exception as error:  # noqa: BLE001 - raised by result()
                result.set_exception(error)

        threading.Thread(target=run, name="tidegate-sql-probe", daemon=True).start()
        return result.result(PROBE_TIMEOUT)


def _parse_sessions(dialect: str, rows: Sequence[Any]) -> dict[str, tuple[bool, bool]]:
    """Return by key whether each session is working, and whether its state has just changed."""
    if dialect == "postgresql":
        return {key: (working, changed) for key, working, changed in rows}
    return {
        # Only an address with a port is unlikely to recur after a restart.
        f"{number}/{host if ':' in host else ''}": (
            command != "Sleep" and state not in ("Sending to client", "Writing to net"),
            seconds <= 1,
        )
        for number, _, host, _, command, seconds, state, *_ in rows
        if command in ("Sleep", "Query", "Execute")
    }


def _is_not_about_probe(record: logging.LogRecord) -> bool:
    """MySQL 8 warns about its own default implementation of SHOW PROCESSLIST."""
    return "PROCESSLIST' is deprecated" not in record.getMessage()


def _identify_socket(driver: Any) -> tuple[int, int] | None:
    """Return the descriptor and the inode of a connection's socket, if it can be found."""
    try:
        fd = _find_socket(driver).fileno()
        return fd, os.fstat(fd).st_ino
    except AttributeError, OSError:
        _warn_if_socket_is_hidden(driver)
        return None


def _warn_if_socket_is_hidden(driver: Any) -> None:
    if any(hasattr(driver, name) for name in _SOCKET_ATTRIBUTES):
        return  # the connection is merely closed
    packages = {base.__module__.partition(".")[0] for base in driver.__class__.__mro__}
    for package in packages.intersection(_PRIVATE_SOCKET_DRIVERS):
        names = " or ".join(_SOCKET_ATTRIBUTES)
        warn_about_private_name(package, names, "a connection that hangs is not noticed")


def _find_socket(driver: Any) -> Any:
    """Return an object with the connection's ``fileno()``. Only some drivers make it public."""
    if stream := getattr(driver, "_transport", None) or getattr(driver, "_writer", None):
        return stream.get_extra_info("socket")
    return getattr(driver, "_sock", driver)
