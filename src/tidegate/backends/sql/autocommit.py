"""Tells whether a connection's next statement would commit by itself."""

from __future__ import annotations

import inspect
import sqlite3
from typing import TYPE_CHECKING, Any

from sqlalchemy.exc import MissingGreenlet
from sqlalchemy.util import await_

from tidegate._internal.private_names import warn_about_private_name

if TYPE_CHECKING:
    import sqlalchemy as sa


def detect_autocommit(connection: sa.Connection) -> bool:
    """Return whether statements commit at once. Raises `NotImplementedError` if that is unknown."""
    pooled: Any = connection.connection
    if connection.dialect.name == "sqlite":
        return detect_sqlite_autocommit(pooled.driver_connection)
    return connection.dialect.detect_autocommit_setting(pooled.dbapi_connection)


def detect_sqlite_autocommit(driver: Any) -> bool:
    """Return whether a connection of sqlite3 or aiosqlite has no transaction, and begins none.

    The driver begins one before a write only in its legacy mode, where ``autocommit`` is neither
    true nor false. SQLAlchemy assumes that mode, and reads only ``isolation_level``.
    """
    if driver.in_transaction:
        return False
    return driver.isolation_level is None or isinstance(_read_mode(driver), bool)


def _read_mode(driver: Any) -> object:
    """Return sqlite3's ``autocommit``, or ``None`` if the driver does not show it."""
    is_aiosqlite = inspect.iscoroutinefunction(getattr(driver, "commit", None))
    if not is_aiosqlite:
        return getattr(driver, "autocommit", None)
    if not (hasattr(driver, "_connection") and hasattr(driver, "_execute")):
        effect = "a connection with autocommit=True is taken for a transaction"
        warn_about_private_name("aiosqlite", "Connection._connection or _execute", effect)
        return None
    wrapped = driver._connection  # noqa: SLF001
    try:
        return getattr(wrapped, "autocommit", None)
    except sqlite3.ProgrammingError:  # with check_same_thread, only its own thread may read it
        try:
            return await_(driver._execute(getattr, wrapped, "autocommit"))  # noqa: SLF001
        except MissingGreenlet:  # `live.publish` is not awaited, so it cannot wait for the thread
            return None
