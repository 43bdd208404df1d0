"""Applies the SQL connection policy to Django's connections in handlers and callbacks.

Django replaces a broken connection only between requests, and a worker has none.
"""

from __future__ import annotations

import sys
import threading
import traceback
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from contextvars import ContextVar
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

from asgiref.sync import sync_to_async
from django import conf
from django.db import Error, IntegrityError, connections
from django.db.backends.base.base import BaseDatabaseWrapper
from django.db.backends.signals import connection_created

from tidegate._internal.private_names import warn_about_private_name
from tidegate.backends.sql.watchdog import PROBE_TIMEOUT, ConnectionWatch, Watchdog

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence


# These methods of a connection wait for the server, but bypass its execute wrappers.
_UNWRAPPED: Final = ("_commit", "_rollback", "_set_autocommit")
_used: Final[ContextVar[set[_Guard] | None]] = ContextVar("tidegate.django", default=None)
_async_guards: Final[WeakSet[_Guard]] = WeakSet()
# A pool hands out the same connections for call after call, which need to be identified only once.
_pooled_watches: Final[WeakKeyDictionary[Any, ConnectionWatch]] = WeakKeyDictionary()


@contextmanager
def guard_handler() -> Iterator[None]:
    """Replace this thread's broken connections, and watch those that a synchronous handler uses."""
    with _track(_replace_broken()):
        yield


@asynccontextmanager
async def guard_async_handler() -> AsyncIterator[None]:
    """Like `guard_handler`, for the thread in which Django runs an async handler's queries."""
    if unchecked := [guard for guard in _async_guards if guard.needs_check()]:
        await sync_to_async(_replace_broken)()
        _async_guards.difference_update([guard for guard in unchecked if guard.needs_check()])
    with _track(_async_guards) as used:
        try:
            yield
        except Error:
            await sync_to_async(_replace_broken)()  # it may have been opened outside a handler
            raise
        finally:
            _async_guards.update(used.copy())


class _Guard:
    """An execute wrapper that watches one connection's statements while a handler runs."""

    def __init__(self, wrapper: Any, watch: ConnectionWatch) -> None:
        self._wrapper_id = id(wrapper)
        self._thread = threading.get_ident()
        self._handlers: set[int] = set()  # async ones share a connection
        self.watch = watch
        self.failed = self._busy = False

    def __call__(self, execute: Callable[..., Any], *args: Any) -> Any:
        if (used := _used.get()) is None:
            return execute(*args)
        self.acquire(used)
        self._busy = True
        try:
            with self.watch:
                return execute(*args)
        except Error as error:
            self.failed |= not isinstance(error, IntegrityError)
            raise
        finally:
            self._busy = False
            if self._handlers:
                self.watch.begin(self._is_waiting)

    def needs_check(self) -> bool:
        return not self._busy and (self.failed or self.watch.outdated or self.watch.needs_ping())

    def acquire(self, used: set[_Guard]) -> None:
        if not self._handlers and not self._busy:
            self.watch.begin(self._is_waiting)
        self._handlers.add(id(used))
        used.add(self)

    def release(self, used: set[_Guard]) -> None:
        self._handlers.discard(id(used))
        if not self._handlers and not self._busy:
            self.watch.watchdog.waiting.discard(self.watch)

    def _is_waiting(self) -> bool:
        top = sys._current_frames().get(self._thread)  # noqa: SLF001 - documented
        return top is not None and any(
            frame.f_code.co_name in _UNWRAPPED
            and id(frame.f_locals.get("self")) == self._wrapper_id
            for frame, _ in traceback.walk_stack(top)
        )


@contextmanager
def _track(known: Iterable[_Guard]) -> Iterator[set[_Guard]]:
    _listen()
    used: set[_Guard] = set()
    for guard in known:
        guard.acquire(used)
    token = _used.set(used)
    try:
        yield used
    finally:
        _used.reset(token)
        for guard in used.copy():
            guard.release(used)


@cache
def _listen() -> None:
    connection_created.connect(_on_connect)


def _on_connect(connection: Any, **_: object) -> None:
    wrappers = connection.execute_wrappers
    wrappers[:] = [installed for installed in wrappers if not isinstance(installed, _Guard)]
    in_handler = _used.get() is not None and connection.alias in connections
    if not in_handler or connection.vendor not in ("postgresql", "mysql"):
        return
    is_pooled = connection.vendor == "postgresql" and getattr(connection, "pool", None)
    watch = _check_pooled(connection) if is_pooled else _create_watch(connection)
    if is_pooled and connection.connection.closed:
        connection.close()  # the pool discards it
        connection.connect()
        return
    wrappers.insert(0, _Guard(connection, watch))  # Django pops its own from the end


def _create_watch(wrapper: Any) -> ConnectionWatch:
    driver = wrapper.connection
    watch = ConnectionWatch(_get_watchdog(wrapper.alias), driver)
    with suppress(wrapper.Database.Error):
        watch.identify(driver, driver)
    return watch


def _check_pooled(wrapper: Any) -> ConnectionWatch:
    """Return a connection's watch. If it broke in the pool, psycopg now reports it as closed."""
    driver = wrapper.connection
    watch = _pooled_watches.get(driver)
    if watch is None:
        watch = _pooled_watches[driver] = _create_watch(wrapper)
    elif watch.outdated:
        driver.close()
    elif watch.needs_ping():
        with watch:
            wrapper.is_usable()
    return watch


def _replace_broken() -> list[_Guard]:
    """Close this thread's broken connections, and return the guards of the others."""
    kept = []
    for wrapper in connections.all(initialized_only=True) if conf.settings.configured else ():
        if wrapper.connection is None or wrapper.in_atomic_block or wrapper.vendor == "sqlite":
            continue
        guard = next(
            (installed for installed in wrapper.execute_wrappers if isinstance(installed, _Guard)),
            None,
        )
        broken = wrapper.errors_occurred or (guard and (guard.failed or guard.watch.outdated))
        if guard and not broken and guard.watch.needs_ping():
            with guard.watch:
                broken = not wrapper.is_usable()
        if broken:
            if guard and not getattr(wrapper, "pool", None):
                guard.watch.watchdog.abandon(guard.watch)
            with suppress(Error):
                wrapper.close()
        elif guard:
            kept.append(guard)
    return kept


@cache
def _get_watchdog(alias: str) -> Watchdog:
    _warn_about_missing_methods()
    query = partial(_query, alias)  # an alias often leads to one of several replicas
    return Watchdog(f"{alias!r} of Django", connections[alias].vendor, query, max_misses=20)


def _warn_about_missing_methods() -> None:
    for name in _UNWRAPPED:
        if not hasattr(BaseDatabaseWrapper, name):
            effect = "a handler's connection that hangs in that call is not noticed"
            warn_about_private_name("Django", f"DatabaseWrapper.{name}", effect)


def _query(alias: str, statement: str) -> Sequence[Any]:
    wrapper = connections.create_connection(alias)
    options = wrapper.get_connection_params() | {"connect_timeout": 2 * PROBE_TIMEOUT}
    if wrapper.vendor == "mysql":
        options["read_timeout"] = 2 * PROBE_TIMEOUT
    with closing(wrapper.Database.connect(**options)) as driver, closing(driver.cursor()) as cursor:
        cursor.execute(statement)
        return list(cursor.fetchall())
