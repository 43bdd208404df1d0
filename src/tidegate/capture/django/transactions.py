"""Decides which of Django's statements are published together, and in which transaction."""

from __future__ import annotations

from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Final

from django.db import transaction

from tidegate.capture.changes import Changes
from tidegate.capture.django.database import DjangoDatabase
from tidegate.capture.django.query_log import hide_transaction

if TYPE_CHECKING:
    from collections.abc import Iterator
    from contextlib import AbstractContextManager

    from tidegate.capture.changes import Event
    from tidegate.capture.django.internals import Origin
    from tidegate.capture.graph import Key, Table, Watch


in_orm: Final = ContextVar("tidegate in ORM", default=False)
"""Set while the ORM's writes, and the events that they cause, are executed."""

_shared: Final[ContextVar[Batch | None]] = ContextVar("tidegate batch", default=None)


class Batch:
    """Statements whose changes to a row are merged."""

    def __init__(self, connection: Any, *, summarizes: bool, origin: Origin | None = None) -> None:
        self.connection = connection
        self.database = DjangoDatabase(
            connection,
            is_migrating=origin is not None and origin.is_migrating,
            is_fixture=origin is not None and origin.is_migrating and not origin.changes_schema,
        )
        self.changes = Changes(self.database, summarizes=summarizes)

    @contextmanager
    def share(self) -> Iterator[None]:
        """Collect the block's statements, which write the tables of one inherited model."""
        token = _shared.set(self)
        try:
            yield
        finally:
            _shared.reset(token)

    def is_shared(self) -> bool:
        """Return whether the caller of `share` will publish."""
        return _shared.get() is self

    def publish(self, deleted_from: Table | None = None) -> None:
        """Insert the events so far into the outbox. After a ``DELETE``, pass its table."""
        token = in_orm.set(True)  # these events are not published by hand
        try:
            if events := [(taken.event, taken.frame) for taken in self._take_events(deleted_from)]:
                with self.database.keep_last_insert_id():
                    self.connection.tidegate_store(self.database, events)
        finally:
            in_orm.reset(token)

    def _take_events(self, _deleted_from: Table | None, /) -> list[Event]:
        return self.changes.take_events()


class _Deletion(Batch):
    """The statements of one ``delete()``. Signals run in between, so each of them publishes.

    Django clears a row's relations before it deletes the row, and may delete its parent first. The
    earlier statements' rows are kept, so the deletion still reaches the row's original channels.
    """

    def __init__(self, connection: Any, origin: Origin) -> None:
        super().__init__(connection, summarizes=False, origin=origin)
        self._objects = origin.collector.data
        self._collected: dict[Watch, set[tuple[str, ...]]] = {}  # the keys of those objects
        self._announced: set[tuple[Watch, str, str]] = set()  # deletions, by channel and key

    def _take_events(self, deleted_from: Table | None, /) -> list[Event]:
        def skips(watch: Watch, key: Key) -> bool:
            # A row that survives its own DELETE was marked as deleted by a trigger.
            return deleted_from is not watch.table and self._is_collected(watch, key)

        events = []
        for taken in self.changes.take_events(skips):
            if taken.event.type.endswith(".deleted"):  # each of an object's tables causes one
                identity = taken.watch, taken.event.channel, repr(taken.key)
                if identity in self._announced:
                    continue
                self._announced.add(identity)
            events.append(taken)
        return events

    def _is_collected(self, watch: Watch, key: Key) -> bool:
        if watch not in self._collected:
            concrete = watch.declaration.concrete
            names = [field.attname for field in concrete._meta.pk_fields]
            self._collected[watch] = {
                # As text, because an object's key may not have been converted.
                tuple(str(vars(instance).get(name)) for name in names)
                for model, instances in self._objects.items()
                if model._meta.concrete_model is concrete
                for instance in instances
            }
        return tuple(map(str, key)) in self._collected[watch]


def choose_batch(connection: Any, origin: Origin, *, is_retry: bool) -> Batch:
    """Return the batch that a statement belongs to. A retry forgets what was rolled back."""
    shared = _shared.get()
    collector = origin.collector
    is_same_kind = shared is not None and shared.database.is_migrating == origin.is_migrating
    if shared is not None and shared.connection is connection and is_same_kind:
        return shared
    if collector is None:
        return Batch(connection, summarizes=origin.instance is None, origin=origin)
    if is_retry or "tidegate_batch" not in vars(collector):
        collector.tidegate_batch = _Deletion(connection, origin)
    batch: Batch = collector.tidegate_batch
    return batch


def is_autocommit(connection: Any) -> bool:
    """Return whether a statement would commit by itself."""
    return not connection.in_atomic_block and bool(connection.get_autocommit())


def needs_own_transaction(connection: Any) -> bool:
    """Return whether `enclose_statement` opens a transaction."""
    return is_autocommit(connection) and not _has_begun(connection)


def enclose_statement(connection: Any) -> AbstractContextManager[None]:
    """Return a context in which a statement and its events commit together."""
    if not is_autocommit(connection):
        return nullcontext()
    if _has_begun(connection):
        return _join_transaction(connection)
    if connection.vendor == "postgresql":
        return hide_transaction(connection, _open_postgres_transaction(connection))
    return hide_transaction(connection, open_transaction(connection))


def open_transaction(connection: Any) -> AbstractContextManager[None]:
    """Return an ``atomic`` block for a connection that is outside any."""
    if connection.vendor == "sqlite":
        connection.ensure_connection()
        driver = connection.connection
        if getattr(driver, "autocommit", None) is True and not driver.in_transaction:
            return _open_legacy_transaction(connection)
    block: AbstractContextManager[None] = transaction.atomic(connection.alias)
    return block


@contextmanager
def _open_legacy_transaction(connection: Any) -> Iterator[None]:
    """Suspend sqlite3's ``autocommit=True``, with which the driver ignores Django's commit."""
    from sqlite3 import LEGACY_TRANSACTION_CONTROL  # noqa: PLC0415 - Python may lack the module

    driver = connection.connection
    driver.autocommit = LEGACY_TRANSACTION_CONTROL
    try:
        with transaction.atomic(connection.alias):
            yield
    finally:
        if connection.connection is driver:  # Django closes it if the rollback fails
            driver.autocommit = True


def _has_begun(connection: Any) -> bool:
    """Return whether the application has sent its own ``BEGIN``, which Django does not notice."""
    driver = connection.connection
    if connection.vendor == "postgresql":
        return driver.info.transaction_status in (2, 3)  # libpq's INTRANS and INERROR
    if connection.vendor == "sqlite":
        return bool(driver.in_transaction)
    return bool(getattr(driver, "server_status", 0) & 1)  # IN_TRANS, which mysqlclient hides


@contextmanager
def _join_transaction(connection: Any) -> Iterator[None]:
    """Let ``atomic`` use a savepoint, so that storing the events commits nothing."""
    connection.autocommit = False
    try:
        yield
    finally:
        connection.autocommit = True


@contextmanager
def _open_postgres_transaction(connection: Any) -> Iterator[None]:
    """Open a transaction at the isolation level that the statement alone would have."""
    # PostgreSQL's drivers apply OPTIONS["isolation_level"] only to transactions that they begin.
    driver = connection.connection
    level = driver.isolation_level
    if level is not None:
        driver.isolation_level = None
    try:
        with transaction.atomic(connection.alias):
            yield
    finally:
        if level is not None and not driver.closed:
            driver.isolation_level = level
