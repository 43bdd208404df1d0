"""Makes the application's SQLite connections wait where the relay could otherwise fail them.

``sqlite_gate.py`` and ``sqlite_file.py`` in ``backends/sql/`` explain the two cases.
"""

from __future__ import annotations

import asyncio
import re
import time
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary

import sqlalchemy as sa
from sqlalchemy.util import await_

from tidegate._internal.clock import monotonic
from tidegate.backends.sql.application_engine import read_connect_args
from tidegate.backends.sql.engines import describe_engine
from tidegate.backends.sql.sqlite_application import MEMORY
from tidegate.backends.sql.sqlite_file import FILE, is_old_file_in_use
from tidegate.backends.sql.sqlite_gate import Gate

_GATE_WAIT_SECONDS: Final = 1.0
_FROZEN_SECONDS: Final = 3.0
_OLD_FILE_WAIT_SECONDS: Final = 5.0
_RETRY_SECONDS: Final = 0.001
_YIELD_SECONDS: Final = 0.015  # three of the relay's attempts
_BEGINS_DEFERRED: Final = re.compile(
    r"\s*(SAVEPOINT\b|BEGIN\b(?!\s+(IMMEDIATE|EXCLUSIVE)))", re.IGNORECASE
)


class _Settings(NamedTuple):
    path: str
    driver_begins: bool  # with ``autocommit=False``, sqlite3 itself sends a deferred BEGIN


_settings: Final[WeakKeyDictionary[sa.Pool, _Settings]] = WeakKeyDictionary()
_live_engines: Final[WeakKeyDictionary[sa.Engine, str]] = WeakKeyDictionary()  # with their paths
# The connections that are in a deferred transaction. `None` if their database has no gate.
_gates: Final[WeakKeyDictionary[sa.Connection, Gate | None]] = WeakKeyDictionary()
# By path, the first timeout since the gate was last free. A frozen relay must not delay every read.
_timed_out_at: Final[dict[str, float]] = {}


def listen_to_sqlite() -> None:
    """Register the listeners, for all engines. Idempotent."""
    if not sa.event.contains(sa.Engine, "commit", _leave_gate):
        sa.event.listen(sa.Engine, "commit", _leave_gate)
        sa.event.listen(sa.Engine, "rollback", _leave_gate)
        sa.event.listen(sa.Engine, "before_cursor_execute", _before_statement)
        sa.event.listen(sa.Engine, "handle_error", _on_error)
        sa.event.listen(sa.Pool, "connect", _wait_for_old_file, insert=True)


def protect_database(engine: sa.Engine) -> None:
    """Record that a relay writes to this engine's database."""
    if engine.dialect.name == "sqlite":
        _live_engines[engine] = _get_settings(engine).path


def _before_statement(connection: sa.Connection, _cursor: object, sql: str, *_: object) -> None:
    if connection.dialect.name != "sqlite":
        return
    driver = connection.connection.driver_connection
    if getattr(driver, "in_transaction", False):
        begins = connection not in _gates and (
            getattr(driver, "autocommit", None) is False  # a listener may have set it
            or _get_settings(connection.engine).driver_begins  # aiosqlite hides the attribute
        )
    else:
        _leave_gate(connection)  # SQLAlchemy does not notice a COMMIT in raw SQL
        begins = bool(_BEGINS_DEFERRED.match(sql))
    if begins and not _is_tidegates(connection.connection):
        _gates[connection] = _enter_gate(connection)


def _enter_gate(connection: sa.Connection) -> Gate | None:
    if (path := _get_settings(connection.engine).path) == MEMORY:
        return None
    try:
        gate = Gate(path, create=path in _list_live_paths())
    except OSError:
        return None
    deadline = monotonic() + _GATE_WAIT_SECONDS
    if gate.is_requested():  # back-to-back transactions would leave the relay no gap
        _sleep(connection, _YIELD_SECONDS)
    while not gate.try_lock(exclusive=False):
        now = monotonic()
        if now >= deadline or now > _timed_out_at.get(path, now) + _FROZEN_SECONDS:
            _timed_out_at.setdefault(path, now)
            return gate
        _sleep(connection, _RETRY_SECONDS)
    _timed_out_at.pop(path, None)
    return gate


def _sleep(connection: sa.Connection, seconds: float) -> None:
    if connection.dialect.is_async:
        await_(asyncio.sleep(seconds))
    else:
        time.sleep(seconds)


def _on_error(context: Any) -> None:
    if context.is_disconnect and context.connection:  # a cancelled BEGIN gets no rollback
        _leave_gate(context.connection)


def _leave_gate(connection: sa.Connection) -> None:
    if gate := _gates.pop(connection, None):
        gate.close()


def _is_tidegates(pooled: Any) -> bool:
    return FILE in (pooled.record_info or ())


def _list_live_paths() -> set[str]:
    # `keyrefs` copies, so another thread may add an engine meanwhile.
    engines = filter(None, (reference() for reference in _live_engines.keyrefs()))
    return {_live_engines[engine] for engine in engines}


def _get_settings(engine: sa.Engine) -> _Settings:
    if (found := _settings.get(engine.pool)) is None:
        try:
            path = describe_engine(engine).database or MEMORY
            driver_begins = (read_connect_args(engine) or {}).get("autocommit") is False
        except Exception:  # noqa: BLE001 - an engine that cannot be inspected works without a gate
            path = MEMORY
            driver_begins = False
        found = _settings[engine.pool] = _Settings(path, driver_begins)
    return found


def _wait_for_old_file(_connection: object, record: Any) -> None:
    """Blocking is safe: the relay's SQLite work does not need the application's event loop."""
    if _is_tidegates(record):
        return
    deadline = monotonic() + _OLD_FILE_WAIT_SECONDS
    while any(map(is_old_file_in_use, _list_live_paths())) and monotonic() < deadline:
        time.sleep(_RETRY_SECONDS)
