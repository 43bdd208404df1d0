"""Applies the SQL connection policy to SQLAlchemy engines, through their events."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa

from tidegate._internal.private_names import warn_about_private_name
from tidegate.backends.sql.drivers import CONNECT_TIMEOUT
from tidegate.backends.sql.watchdog import ConnectionWatch

if TYPE_CHECKING:
    from sqlalchemy.orm import Session
    from sqlalchemy.pool import PoolProxiedConnection

    from tidegate.backends.sql.watchdog import Watchdog


# Keys of a pooled connection's `info`. The second one is set while Tidegate has borrowed it.
_KNOWN: Final = "tidegate.known"
_ACTIVE: Final = "tidegate.active"
_borrowing: Final = ContextVar("tidegate.borrowing", default=False)


def watch_engine(engine: sa.Engine, watchdog: Watchdog) -> None:
    """Watch every connection of one of Tidegate's own engines, and check it before each use."""
    dialect = engine.dialect

    @sa.event.listens_for(engine, "connect", insert=True)
    def identify(connection: Any, record: Any) -> None:
        driver = dialect.get_driver_connection(connection)
        if dialect.driver == "pymysql":
            _remove_read_timeout(driver)
        watch = record.info[_KNOWN] = _create_watch(watchdog, dialect, driver)
        with suppress(dialect.loaded_dbapi.Error):  # the session list may be restricted
            watch.identify(connection, driver)
        watch.begin()  # until the checkout, for SQLAlchemy's own first statements
        connection.rollback()

    @sa.event.listens_for(engine, "checkout")
    def check(connection: Any, record: Any, _: object) -> None:
        watch = record.info[_KNOWN]
        if watch.outdated:
            raise sa.exc.DisconnectionError
        if watch.needs_ping():
            try:
                with watch:
                    if dialect.driver == "asyncpg":  # its ping takes three round trips
                        connection.run_async(lambda driver: driver.execute("SELECT 1"))
                    else:
                        dialect.do_ping(connection)
            except Exception as error:
                raise sa.exc.DisconnectionError from error
        watch.end()
        record.info[_ACTIVE] = watch

    _listen(engine)


def borrow_connection(session: Session) -> sa.Connection:
    """Return a session's connection. A synchronous login gets a timeout if the engine sets none."""
    engine = session.get_bind().engine
    dialect = engine.dialect
    if dialect.is_async or dialect.driver not in ("psycopg", "psycopg2", "pymysql", "mysqldb"):
        return session.connection()
    if _connect_in_time not in dialect.dispatch.do_connect:
        sa.event.listen(engine, "do_connect", _connect_in_time)
    token = _borrowing.set(True)
    try:
        return session.connection()
    finally:
        _borrowing.reset(token)


def watch_connection(connection: sa.Connection, watchdog: Watchdog) -> None:
    """Watch a connection of the application's engine until it returns to the pool."""
    info = connection.info
    pooled = connection.connection
    if _ACTIVE in info:
        return
    if _on_end not in connection.engine.dispatch.after_cursor_execute:
        _listen(connection.engine)
    if _KNOWN not in info:
        watch = info[_KNOWN] = _create_watch(watchdog, connection.dialect, pooled.driver_connection)
        with suppress(Exception):  # the next statement reports a fault through SQLAlchemy
            watch.identify(pooled, pooled.driver_connection)
    info[_ACTIVE] = info[_KNOWN]


def get_watch(connection: Any) -> ConnectionWatch | None:
    """Return the watch of a borrowed `Connection` or `AsyncConnection`; SQLite has none."""
    try:
        return None if connection.invalidated or connection.closed else connection.info.get(_ACTIVE)
    except AttributeError, NotImplementedError:  # SQLAlchemy is still connecting
        return None


def get_pooled_watch(pooled: PoolProxiedConnection) -> ConnectionWatch:
    """Return the watch of a raw connection from one of Tidegate's own engines."""
    watch: ConnectionWatch = pooled.info[_ACTIVE]
    return watch


def is_read_only(error: BaseException) -> bool:
    """Return whether a driver's error says that its server or session accepts no writes."""
    state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    return state == "25006" or error.args[:1] in ((1290,), (1792,), (1836,))


def _connect_in_time(dialect: Any, _record: object, args: Any, options: dict[str, Any]) -> Any:
    if not _borrowing.get():
        return None
    limits = {"connect_timeout": CONNECT_TIMEOUT}
    if dialect.driver != "pymysql":
        return dialect.connect(*args, **limits | options)
    driver = dialect.connect(*args, **limits | {"read_timeout": CONNECT_TIMEOUT} | options)
    if "read_timeout" not in options:
        _remove_read_timeout(driver)
    return driver


def _remove_read_timeout(driver: Any) -> None:
    """End the limit after the login. PyMySQL has no timeout for only that step."""
    if hasattr(driver, "_read_timeout"):
        driver._read_timeout = None  # noqa: SLF001
    else:
        effect = f"a handler's statement may fail after {CONNECT_TIMEOUT} seconds"
        warn_about_private_name("PyMySQL", "_read_timeout", effect)


def _create_watch(watchdog: Watchdog, dialect: sa.Dialect, driver: Any) -> ConnectionWatch:
    loop = asyncio.get_running_loop() if dialect.is_async else None
    return ConnectionWatch(watchdog, driver, loop)


def _listen(engine: sa.Engine) -> None:
    for name in "before_cursor_execute", "commit", "rollback":
        sa.event.listen(engine, name, _on_begin)
    sa.event.listen(engine, "after_cursor_execute", _on_end)
    sa.event.listen(engine, "handle_error", _on_error)
    sa.event.listen(engine, "reset", _on_reset)
    sa.event.listen(engine, "invalidate", _on_invalidate)
    sa.event.listen(engine, "checkin", _on_checkin)


def _on_begin(connection: sa.Connection, *_: object) -> None:
    if watch := get_watch(connection):
        watch.begin()


def _on_end(connection: sa.Connection, *_: object) -> None:
    if watch := get_watch(connection):
        watch.end()


def _on_error(context: Any) -> None:
    if watch := get_watch(context.connection):
        error = context.original_exception
        if watch.silent or is_read_only(error):
            context.is_disconnect = True
            watch.watchdog.replace_all()
        elif error.args == ("connection socket closed",):
            # psycopg can see a reset before libpq does, and then calls the connection healthy.
            context.is_disconnect = True
        elif watch.ticks and isinstance(error, asyncio.CancelledError):
            watch.watchdog.replace_all()  # the caller's timeout was shorter than the watchdog's
        watch.end(error)


def _on_reset(_connection: object, record: Any, _state: object) -> None:
    if record is not None and (watch := record.info.get(_ACTIVE)):
        watch.begin()


def _on_invalidate(_connection: object, record: Any, error: BaseException | None) -> None:
    if (watch := record.info.pop(_ACTIVE, None)) and error is not None:
        watch.watchdog.abandon(watch)
        watch.begin()  # closing can wait for the server too


def _on_checkin(_connection: object, record: Any) -> None:
    if watch := record.info.pop(_ACTIVE, None):
        watch.end()
