"""Notes the SQLAlchemy transactions that a call begins in its thread.

Concurrent calls may share a session or a connection. If a second call runs a statement or adds a
row, the transaction is shared, and nobody rolls it back. But no event says which call has changed
or deleted a loaded row, or for which call another thread writes. If a rollback discards such
writes, the other running calls can no longer commit that session or connection.
"""

from __future__ import annotations

import sys
import threading
from contextlib import suppress
from functools import cached_property
from importlib import import_module
from typing import TYPE_CHECKING, Any, Final, Self
from weakref import WeakKeyDictionary, WeakSet, ref

from tidegate._internal.import_hooks import ImportHook
from tidegate.backends.cleanup.writes import StatementLog, has_unflushed_writes, is_write
from tidegate.backends.sql.statement_text import read_sent_text
from tidegate.errors import Permanent

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable


class _ThreadState(threading.local):
    transactions: Transactions | None = None  # of the running call


_thread: Final = _ThreadState()
_listening: Final[set[str]] = set()  # the modules whose classes have our listeners
_listening_lock: Final = threading.Lock()
# For each connection whose latest transaction began in a call.
_statements: Final[WeakKeyDictionary[Any, StatementLog]] = WeakKeyDictionary()
# Threads may share a session or a connection. This is the call that began its latest transaction.
_begun_by: Final[WeakKeyDictionary[Any, Transactions]] = WeakKeyDictionary()
# The sessions and connections whose latest transaction may hold the writes of any running call.
_doubtful: Final[WeakSet[Any]] = WeakSet()
_running: Final[set[Transactions]] = set()


class Transactions:
    """Records the sessions and connections whose transactions begin in its ``with`` block."""

    is_empty = True  # until the first has begun, which spares a call without SQL the dicts below
    is_shared = False  # whether other code has added its work to one of them
    # Set once the call has left no writes. The next call that uses one then counts as its beginner.
    is_adoptable = False
    has_lost_writes = False  # whether it has tried to commit one of `_undone`

    def __init__(self) -> None:
        self._held: set[Any] = set()
        # Those that another call's end has rolled back, perhaps with writes of this call.
        self._undone: set[ref[Any]] = set()
        self._rolled_back: set[ref[Any]] = set()  # by this call's end, from before the rollback

    def __enter__(self) -> Self:
        _listen_to_imported()  # a later import hook may have bypassed ours
        _thread.transactions = self
        _running.add(self)
        return self

    def __exit__(self, *_: object) -> None:
        _thread.transactions = None
        _running.discard(self)
        self._held.clear()

    @cached_property
    def begun(self) -> WeakKeyDictionary[Any, bool]:
        """For each, whether a rollback would undo only this call's work.

        The keys are weak, because a handler may leave its sessions to the garbage collector.
        """
        return WeakKeyDictionary()

    @cached_property
    def committed(self) -> WeakSet[Any]:
        """The sessions and connections that have sent a commit."""
        return WeakSet()

    def add(self, owner: Any) -> None:
        """Note that the call has begun a transaction."""
        self.begun[owner] = True
        self.is_empty = False
        self._rolled_back.discard(ref(owner))

    def hold(self, writer: Any) -> None:
        """Keep the garbage collector from discarding writes before the call's end can see them."""
        if writer not in self._held:
            self._held = {owner for owner in self._held if owner.in_transaction()} | {writer}

    def list_open(self) -> list[Any]:
        """Return the sessions and connections whose transactions have not ended."""
        if self.is_empty:
            return []
        return [
            owner for owner in self.begun if _begun_by.get(owner) is self and owner.in_transaction()
        ]

    def list_writers(self) -> list[Any]:
        """Return those that certainly have uncommitted writes, and only this call's."""
        return list(filter(_has_writes, self._list_own()))

    def roll_back(self) -> None:
        """Roll back the transactions that hold only this call's work."""
        # A session must roll back its connections itself, so sessions go first.
        for owner in sorted(self._list_own(), key=_statements.__contains__):
            if self._would_spread_failure(owner):
                self.is_shared = True
                return
            self._rolled_back.add(ref(owner))
            if owner in _doubtful:
                self._report_loss(owner)
            with suppress(Exception):  # a lost connection must not replace the call's error
                if owner not in _statements:
                    _note_changed_rows(owner)
            with suppress(Exception):
                owner.rollback()

    def note_doubt(self, owners: Iterable[Any]) -> None:
        """Note that some of this call's transactions may hold the writes of another call."""
        for owner in owners:
            _doubtful.add(owner)
            if ref(owner) in self._rolled_back:
                self._report_loss(owner)

    def is_undone(self, owner: Any) -> bool:
        """Return whether another call's rollback may have discarded writes of this call."""
        return ref(owner) in self._undone

    def _report_loss(self, owner: Any) -> None:
        for call in _running.copy() - {self}:
            call._undone.add(ref(owner, call._undone.discard))  # noqa: SLF001 - the same class

    def check_commit(self) -> None:
        """Raise if the call has tried to commit after a loss."""
        if self.has_lost_writes:
            raise Permanent(
                "Concurrent handler calls share a SQLAlchemy session or connection. It was rolled "
                "back for another call, which may have discarded this call's changes. Open a "
                "session in each call, or use a scoped_session."
            )

    def _would_spread_failure(self, owner: Any) -> bool:
        """A failed commit's rollback would fail newer calls, and their rollbacks the next ones."""
        if not (self.has_lost_writes and self.is_undone(owner)):
            return False
        return not all(call.is_undone(owner) for call in _running.copy())

    def roll_back_writes(self) -> bool:
        """Roll back if there are uncommitted writes, and return whether there were."""
        if self.list_writers():
            self.roll_back()
            return True
        self.is_adoptable = True
        return False

    def _list_own(self) -> list[Any]:
        if self.is_shared:
            return []
        return [owner for owner in self.list_open() if self.begun[owner]]


def _has_writes(owner: Any) -> bool:
    """Return whether a session has unflushed changes, or a connection has uncommitted ones."""
    if owner in _statements:
        return _statements[owner].has_uncommitted_writes(owner)
    return has_unflushed_writes(owner)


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


def _note_connection(connection: Any, *_: object) -> None:
    _note_begin(connection)
    if connection in _begun_by:
        _statements[connection] = StatementLog()


def _note_begin(owner: Any) -> None:
    call = _thread.transactions
    if call is None:
        _begun_by.pop(owner, None)
        return
    _begun_by[owner] = call
    _doubtful.discard(owner)
    call.add(owner)


def _note_use(owner: Any) -> Transactions | None:
    """Return the running call, if the transaction is its own."""
    begun_by = _begun_by.get(owner)
    if begun_by is None:
        return None
    call = _thread.transactions
    if begun_by is call:
        return call
    if call is None:  # perhaps a thread for which the call waits
        begun_by.is_adoptable = False
        return None
    if begun_by.is_shared or not begun_by.is_adoptable:
        begun_by.is_shared = True
        return None
    for adopted in begun_by.list_open():
        _begun_by[adopted] = call
        call.begun[adopted] = begun_by.begun[adopted]
    call.is_empty = False
    return call


def _note_attach(session: Any, _row: object) -> None:
    if call := _note_use(session):
        call.hold(session)
    elif begun_by := _begun_by.get(session):
        begun_by.note_doubt([session])


def _note_changed_rows(session: Any, *_: object) -> None:
    """Look before a flush, and again after a rollback, during which other threads run."""
    begun_by = _begun_by.get(session)
    if begun_by is None or session in _doubtful:
        return
    if session.deleted or any(map(session.is_modified, session.dirty)):
        begun_by.note_doubt([session])


def _note_join(session: Any, transaction: Any, connection: Any) -> None:
    """A session and its connection roll back together, so spare both if either began earlier."""
    call = _thread.transactions
    if call is None or transaction.parent is not None:
        return
    _note_use(session)
    begun = call.begun
    if session not in begun:
        if connection in begun:
            begun[connection] = False
    elif connection not in begun and not connection.in_nested_transaction():
        begun[session] = False


def _expect_statement(connection: Any, _cursor: object, statement: object, *_: object) -> None:
    if _thread.transactions is None or not _note_use(connection):
        return
    # The inbox commits its own transactions, and its watchdog would not see the query of `expect`.
    pool = sys.modules.get("tidegate.backends.sql.pool")  # without it, nothing is watched
    if pool is None or pool.get_watch(connection) is None:
        _statements[connection].expect(read_sent_text(statement, connection), connection)


def _note_prepare(connection: Any, *_: object) -> None:
    if connection in _statements:
        _statements[connection].is_prepared = True


def _note_statement(connection: Any, cursor: object, statement: object, *_: object) -> None:
    if call := _note_use(connection):
        statements = _statements[connection]
        statements.add(read_sent_text(statement, connection), cursor, connection)
        if statements.has_changed_rows:
            call.hold(connection)
    elif (begun_by := _begun_by.get(connection)) and is_write(
        read_sent_text(statement, connection)
    ):
        begun_by.note_doubt(list(begun_by.begun))  # the connection may belong to any session


def _check_session_commit(session: Any) -> None:
    call = _thread.transactions
    if call and call.is_undone(session):
        call.has_lost_writes = True
        call.check_commit()


def _note_connection_commit(connection: Any, *_: object) -> None:
    """An error here would leave the connection unusable, so the call fails at its end."""
    call = _thread.transactions
    if call and call.is_undone(connection):
        call.has_lost_writes = True
    _note_commit(connection)


def _note_commit(owner: Any, *_: object) -> None:
    if call := _thread.transactions:
        call.committed.add(owner)


# For each module, a class and its listeners.
_LISTENERS: Final[dict[str, tuple[str, dict[str, Callable[..., None]]]]] = {
    "sqlalchemy.engine": (
        "Engine",
        {
            "begin": _note_connection,
            "begin_twophase": _note_connection,
            "before_cursor_execute": _expect_statement,
            "after_cursor_execute": _note_statement,
            "prepare_twophase": _note_prepare,
            "commit": _note_connection_commit,
            "commit_twophase": _note_connection_commit,
        },
    ),
    "sqlalchemy.orm": (
        "Session",
        {
            "after_transaction_create": _note_session,
            "after_begin": _note_join,
            "after_attach": _note_attach,
            "before_flush": _note_changed_rows,
            "after_rollback": _note_changed_rows,
            "before_commit": _check_session_commit,
            "after_commit": _note_commit,
        },
    ),
}
_import_hook: Final = ImportHook(_LISTENERS, _listen_to)
