"""Notes the SQLAlchemy transactions that a call begins in its thread."""

from __future__ import annotations

import re
import sys
import threading
from contextlib import suppress
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final
from weakref import WeakKeyDictionary, WeakSet

from tidegate._internal.import_hooks import ImportHook
from tidegate.backends.cleanup.dbapi import has_uncommitted_writes, refresh_status
from tidegate.backends.sql.statement_text import read_sent_text

if TYPE_CHECKING:
    from collections.abc import Callable


_READ: Final = re.compile(
    r"[\s(]*(SELECT|WITH|SHOW|SET|PRAGMA|EXPLAIN|BEGIN|SAVEPOINT|RELEASE|ROLLBACK)\b", re.IGNORECASE
)
_WRITE_AFTER_WITH: Final = re.compile(r"\)\s*(INSERT|UPDATE|DELETE|REPLACE|MERGE)\b", re.IGNORECASE)
_RETURNING: Final = re.compile(r"\bRETURNING\b", re.IGNORECASE)
_FUNCTION_CALL: Final = re.compile(
    r"\s*SELECT\s+[\w.`]+\((?!.*\bFROM\b)", re.IGNORECASE | re.DOTALL
)


class _ThreadState(threading.local):
    transactions: Transactions | None = None  # of the running call


_thread: Final = _ThreadState()
_listening: Final[set[str]] = set()  # the modules whose classes have our listeners
_listening_lock: Final = threading.Lock()
_may_have_written: Final[WeakSet[Any]] = WeakSet()  # connections, until their next transaction
_has_returned_rows: Final[WeakSet[Any]] = WeakSet()  # those of them whose write had RETURNING
# Threads may share a session or a connection. This is the call that began its latest transaction.
_begun_by: Final[WeakKeyDictionary[Any, Transactions]] = WeakKeyDictionary()


class Transactions:
    """The sessions and connections whose transactions one call has begun."""

    is_empty = True  # until the first has begun, which spares a call without SQL the dict below
    is_shared = False  # whether another call has added its work to one of them

    @cached_property
    def begun(self) -> WeakKeyDictionary[Any, bool]:
        """For each, whether a rollback would undo only this call's work.

        The keys are weak, because a handler may leave its sessions to the garbage collector.
        """
        return WeakKeyDictionary()

    def record[T](self, call: Callable[[], T]) -> T:
        """Call a function. If it raises, roll back the transactions that it began."""
        _listen_to_imported()  # a later import hook may have bypassed ours
        _thread.transactions = self
        try:
            return call()
        except BaseException:
            if not self.is_shared:
                self._roll_back()
            raise
        finally:
            _thread.transactions = None

    def list_open(self) -> list[Any]:
        """Return the sessions and connections whose transactions have not ended."""
        if self.is_empty:
            return []
        return [
            owner for owner in self.begun if _begun_by.get(owner) is self and owner.in_transaction()
        ]

    def _roll_back(self) -> None:
        for owner in self.list_open():  # a session precedes its connections
            if self.begun[owner]:
                with suppress(Exception):  # a lost connection must not replace the call's error
                    owner.rollback()


def has_writes(owner: Any) -> bool:
    """Return whether a session has unflushed changes, or a connection has uncommitted ones."""
    if isinstance(owner, sys.modules["sqlalchemy.engine"].Connection):
        if owner.invalidated:
            return False
        driver = owner.connection.dbapi_connection
        # A fresh status also shows a reader's transaction, whose snapshot must not be kept.
        if owner in _has_returned_rows:
            refresh_status(driver)
        return has_uncommitted_writes(driver, may_have_written=owner in _may_have_written)
    if not owner.is_active:  # a flush has failed, and rolled back
        return False
    return bool(owner.new or owner.deleted) or any(map(owner.is_modified, owner.dirty))


def listen() -> None:
    """Add listeners to SQLAlchemy's classes, now or when they are imported. Idempotent."""
    with _listening_lock:
        _import_hook.install()  # a call may import SQLAlchemy, and begin a transaction at once
    _listen_to_imported()


def _listen_to_imported() -> None:
    for module in _LISTENERS:
        if module not in _listening and sys.modules.get(module) is not None:
            _listen_to(module)


def _listen_to(module: str) -> None:
    class_name, listeners = _LISTENERS[module]
    target = getattr(import_module(module), class_name)  # waits for another thread's import
    add_listener = import_module("sqlalchemy.event").listen
    # The bus itself needs no SQLAlchemy, so the application may have any version.
    connection_class = import_module("sqlalchemy.engine").Connection
    is_supported = hasattr(connection_class, "get_transaction")  # since 1.4
    with _listening_lock:
        if is_supported and module not in _listening:
            for event, listener in listeners.items():
                add_listener(target, event, listener)
        _listening.add(module)


def _note_session(session: Any, transaction: Any) -> None:
    if transaction.parent is None:
        _note_begin(session)


def _note_begin(owner: Any) -> None:
    if _thread.transactions is None:
        _begun_by.pop(owner, None)
        return
    _begun_by[owner] = _thread.transactions
    _thread.transactions.begun[owner] = True
    _thread.transactions.is_empty = False
    _may_have_written.discard(owner)
    _has_returned_rows.discard(owner)


def _note_use(owner: Any, *_: object) -> None:
    if _thread.transactions is None:
        return
    begun_by = _begun_by.get(owner)
    if begun_by is not None and begun_by is not _thread.transactions:
        begun_by.is_shared = True


def _note_join(session: Any, transaction: Any, connection: Any) -> None:
    """A session and its connection roll back together, so spare both if either began earlier."""
    if _thread.transactions is None or transaction.parent is not None:
        return
    _note_use(session)
    begun = _thread.transactions.begun
    if session not in begun:
        if connection in begun:
            begun[connection] = False
    elif connection not in begun and not connection.in_nested_transaction():
        begun[session] = False


def _note_statement(connection: Any, _cursor: object, statement: object, *_: object) -> None:
    if _thread.transactions is None:
        return
    _note_use(connection)
    text = read_sent_text(statement, connection)
    if _may_write(text, connection.dialect.name):
        _may_have_written.add(connection)
        if _RETURNING.search(text):
            _has_returned_rows.add(connection)


def _may_write(statement: str, dialect: str) -> bool:
    read = _READ.match(statement)
    if read is None:
        return True
    if read[1].upper() == "WITH":
        return _WRITE_AFTER_WITH.search(statement) is not None
    has_stored_functions = dialect != "sqlite"
    return has_stored_functions and _FUNCTION_CALL.match(statement) is not None


# For each module, a class and its listeners.
_LISTENERS: Final[dict[str, tuple[str, dict[str, Callable[..., None]]]]] = {
    "sqlalchemy.engine": (
        "Engine",
        {"begin": _note_begin, "after_cursor_execute": _note_statement},
    ),
    "sqlalchemy.orm": (
        "Session",
        {
            "after_transaction_create": _note_session,
            "after_begin": _note_join,
            "after_attach": _note_use,
        },
    ),
}
_import_hook: Final = ImportHook(_LISTENERS, _listen_to)
