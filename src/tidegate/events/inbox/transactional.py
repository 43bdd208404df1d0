"""The transactional inbox: the inbox row and the handler's writes commit together."""

from __future__ import annotations

import asyncio
import inspect
import logging
import math
from collections import deque
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from uuid import uuid4

import sqlalchemy as sa
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker
from sqlalchemy.orm import Session, sessionmaker

from tidegate.backends.sql.application_engine import refuse_hidden_settings
from tidegate.backends.sql.database import TIMEOUT, Database, describe_connection, describe_failure
from tidegate.backends.sql.engines import build_engine_url
from tidegate.backends.sql.pool import borrow_connection
from tidegate.backends.sql.watchdog import SILENT
from tidegate.errors import ConfigError, EventBusError, InboxInProgress, InvalidConfig
from tidegate.events.consume.consumer import InboxUnavailable
from tidegate.events.consume.handlers import bind_arguments, is_async
from tidegate.events.consume.runner import ThreadRunner
from tidegate.events.consume.time_limit import TimeLimit, limit_async
from tidegate.events.inbox.abort import AbortableCall
from tidegate.events.inbox.store import InboxStore, make_bare_id, storable
from tidegate.events.model.identity import identify

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator

    from sqlalchemy.orm import SessionTransaction

    from tidegate.events.consume.handler_subscription import HandlerSubscription
    from tidegate.events.consume.handlers import Handler
    from tidegate.events.consume.threads import DaemonThreads
    from tidegate.events.model.envelope import Envelope


# How to read and set the lock timeout, and its units per second.
_LOG: Final = logging.getLogger("tidegate.events")
_LOCK_TIMEOUT: Final = {
    "postgresql": ("SHOW lock_timeout", "SET LOCAL lock_timeout = '{}'", 1000),
    "mysql": ("SELECT @@innodb_lock_wait_timeout", "SET innodb_lock_wait_timeout = {}", 1),
    "sqlite": ("PRAGMA busy_timeout", "PRAGMA busy_timeout = {}", 1000),
}
# Sets the lock timeout, claims a new event and restores the timeout in one PostgreSQL statement.
_CLAIM_NEW: Final = """
WITH saved AS MATERIALIZED (SELECT current_setting('lock_timeout') AS previous),
inserted AS (
    INSERT INTO {table} (event_id, group_name, status, lock_id, expires_at)
    SELECT :event_id, :group, 'processing', :lock, statement_timestamp() FROM saved
    WHERE set_config('lock_timeout', :timeout, true) IS NOT NULL {condition}
    ON CONFLICT DO NOTHING RETURNING 1
)
SELECT claimed, set_config('lock_timeout', previous, true)
FROM saved, (SELECT count(*) AS claimed FROM inserted) AS result
"""
_NO_BARE_ID: Final = """
AND NOT EXISTS (SELECT FROM {table} WHERE event_id = :bare_id AND group_name = :bare_group)
"""
# PostgreSQL's SQLSTATEs, and the first argument of MySQL's and SQLite's errors.
_CONTENTION_STATES: Final = ("55P03", "40001")  # lock timeout, serialization failure
_CONTENTION_ARGS: Final = ((1205,), ("database is locked",))  # lock timeout
_SHUTDOWN_STATE: Final = "57P01"
_FULL_STATE: Final = "53100"
_FULL_ARGS: Final = ((1021,), (1114,))  # disk, table
_EXCUSED_LOSSES: Final = 3
# MySQL ends an async handler's session after this idle time, so a frozen worker loses its locks.
_MYSQL_IDLE_SECONDS: Final = 600.0
_OWNED_BY_INBOX: Final = (
    "A handler must not commit or roll back tx. Return to commit, raise to roll back, "
    "or use tx.begin_nested() for a savepoint."
)


class TransactionalInbox:
    """Runs each attempt of a handler in a session of its own."""

    def __init__(
        self,
        url: str,
        schema: str | None,
        session_factory: Callable[[], Any] | None,
        lock_timeout: float,
        threads: DaemonThreads,
    ) -> None:
        # The concurrency of the handlers bounds the number of connections.
        self._create_pool = partial(
            Database, url, schema, pool_size=16, max_overflow=-1, isolation_level=None
        )
        self._database = self._create_pool(idle_timeout=_MYSQL_IDLE_SECONDS)
        self._pools = {_MYSQL_IDLE_SECONDS: self._database}  # by their idle timeout
        self._store = InboxStore(self._database, lease=0)  # the row lock takes a lease's place
        self._session_factory = session_factory
        self._lock_timeout = lock_timeout
        self._threads = threads
        self._sync_engine: sa.Engine | None = None
        self._accounts: dict[sa.URL, Database | None] = {}
        # The group and identity of each attempt that met a lost connection or a full database.
        self._losses: deque[tuple[str, str]] = deque(maxlen=4096)

    async def wrap(
        self, subscription: HandlerSubscription, group: str
    ) -> Callable[[Envelope], Awaitable[None]]:
        """Check the session factory, and return a function that delivers to the handler."""
        handler = subscription.handler
        timeout = subscription.timeout
        call = bind_arguments(handler, with_tx=True)
        group = storable(group)
        factory = self._choose_factory(AsyncSession if is_async(handler) else Session, timeout)
        async with asyncio.timeout(TIMEOUT):
            if is_async(handler):
                async with factory() as session:
                    apart = await session.run_sync(self._check)
                limited = limit_async(call, timeout)
                return partial(self._handle_async, factory, limited, group, reads_apart=apart)
            apart = await self._threads.run(lambda: self._check(factory()))
        handle = partial(self._handle, factory, reads_apart=apart)
        runner = ThreadRunner(subscription.name, subscription.concurrency, self._threads)

        # One thread owns the whole transaction, because a cancellation cannot stop the handler.
        async def deliver(envelope: Envelope) -> None:
            if timeout is None:
                await runner.run(partial(handle, call, group, envelope), None)
                return
            limit = TimeLimit(timeout)
            abortable = AbortableCall(partial(limit.call_handler, call))
            try:
                await runner.run(partial(handle, abortable, group, envelope), limit)
            except TimeoutError:
                with suppress(TimeoutError):  # SQLite first finishes the running statement
                    await asyncio.wait_for(self._threads.run(abortable.abort), self._lock_timeout)
                raise

        return deliver

    async def close(self) -> None:
        """Close the handlers' connections."""
        if self._sync_engine is not None:
            self._sync_engine.dispose()
        for database in *self._pools.values(), *filter(None, self._accounts.values()):
            await database.close()

    async def _handle_async(
        self,
        factory: Callable[[], Any],
        call: Handler,
        group: str,
        envelope: Envelope,
        *,
        reads_apart: bool,
    ) -> None:
        row = group, uuid4().hex, identify(envelope)
        bare_id = make_bare_id(envelope)
        if reads_apart:
            with self._translate_errors(group, envelope):
                async with asyncio.timeout(TIMEOUT), factory() as session:
                    if not await session.run_sync(self._begin, self._is_new, group, bare_id):
                        return
        unread = None if reads_apart else bare_id
        async with factory() as session:
            with self._translate_errors(group, envelope):
                async with asyncio.timeout(TIMEOUT + self._lock_timeout):
                    if not await session.run_sync(self._begin, self._claim, *row, unread):
                        return
            with self._excuse_outage(group, envelope):
                await await_handler(call, envelope, session)
                await session.run_sync(self._commit, *row)

    def _handle(
        self,
        factory: Callable[[], Any],
        call: Handler,
        group: str,
        envelope: Envelope,
        *,
        reads_apart: bool,
    ) -> None:
        row = group, uuid4().hex, identify(envelope)
        bare_id = make_bare_id(envelope)
        if reads_apart:
            with self._translate_errors(group, envelope), factory() as session:
                if not self._begin(session, self._is_new, group, bare_id):
                    return
        unread = None if reads_apart else bare_id
        with factory() as session, self._excuse_outage(group, envelope):
            with self._translate_errors(group, envelope):
                if not self._begin(session, self._claim, *row, unread):
                    return
            call_handler(call, envelope, session)
            self._commit(session, *row)

    def _begin(self, session: Session, step: Callable[..., bool], *arguments: str | None) -> bool:
        """Run a session's first step. Repeat it once if the pooled connection was lost."""
        try:
            return step(self._connect(session), *arguments)
        except sa.exc.DBAPIError as error:
            if not error.connection_invalidated:
                raise
        session.rollback()
        return step(self._connect(session), *arguments)

    def _connect(self, session: Session) -> sa.Connection:
        connection = borrow_connection(session)
        database: Database | None = self._database
        url = connection.engine.url
        # Users see only their own sessions.
        if url.username not in (None, self._database.url.username):
            if url not in self._accounts:
                self._accounts[url] = _describe_account(connection.engine)
            database = self._accounts[url]
        if database is not None:
            database.watch(connection)
        return connection

    def _is_new(self, connection: sa.Connection, group: str, bare_id: str) -> bool:
        claim = self._store.read_bare(connection, group, [bare_id]).get(bare_id)
        if claim == "busy":
            raise InboxInProgress(bare_id, group)
        return claim is None

    def _claim(
        self, connection: sa.Connection, group: str, lock: str, event_id: str, bare_id: str | None
    ) -> bool:
        dialect = self._database.dialect
        read, write, units = _LOCK_TIMEOUT[dialect]
        timeout = math.ceil(self._lock_timeout * units)
        translated = connection.get_execution_options().get("schema_translate_map")
        if dialect == "postgresql" and not translated:  # the map does not apply to textual SQL
            table = connection.dialect.identifier_preparer.format_table(self._store.table)
            row = {"event_id": event_id, "group": group, "lock": lock, "timeout": str(timeout)}
            if bare_id is not None:
                row |= {"bare_id": bare_id, "bare_group": group}
            if connection.scalar(_build_claim(table, reads_bare_id=bare_id is not None), row):
                return True
        if bare_id is not None and not self._is_new(connection, group, bare_id):
            return False
        previous = connection.exec_driver_sql(read).scalar()
        connection.exec_driver_sql(write.format(timeout))
        claim = None
        try:
            claim = self._store.claim(connection, group, lock, [event_id])[event_id]
        finally:
            # PostgreSQL's rollback restores the setting.
            if claim == "acquired" or not (dialect == "postgresql" or connection.invalidated):
                connection.exec_driver_sql(write.format(previous))
        if claim == "busy":
            raise InboxInProgress(event_id, group)
        return claim == "acquired"

    def _commit(self, session: Session, group: str, lock: str, event_id: str) -> None:
        if not self._store.complete_locked(session.connection(), group, lock, event_id):
            raise EventBusError(f"The handler's transaction was rolled back. {_OWNED_BY_INBOX}")
        session.commit()

    @contextmanager
    def _translate_errors(self, group: str, envelope: Envelope) -> Iterator[None]:
        """Turn a failed claim into an error that does not count as an attempt."""
        try:
            yield
        except InboxInProgress:
            raise
        except Exception as error:
            cause = getattr(error, "orig", None) or error
            state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
            if state in _CONTENTION_STATES or cause.args[:1] in _CONTENTION_ARGS:
                raise InboxInProgress(envelope.id, group) from error
            problem = f"Cannot use the inbox in {self._database}: {describe_failure(cause)}"
            raise InboxUnavailable(problem) from error

    @contextmanager
    def _excuse_outage(self, group: str, envelope: Envelope) -> Iterator[None]:
        """Do not count an attempt that met a lost, silent, read-only or full database."""
        try:
            yield
        except Exception as error:
            cause = getattr(error, "orig", None)
            reason = describe_failure(error)
            state = getattr(cause, "sqlstate", None) or getattr(cause, "pgcode", None)
            is_certain_outage = reason == SILENT or state == _SHUTDOWN_STATE
            if not is_certain_outage:
                full = state == _FULL_STATE or (cause and cause.args[:1] in _FULL_ARGS)
                if not (full or getattr(error, "connection_invalidated", False)):
                    raise
                # An outage fails the next claim. Repeated losses are the handler's own doing.
                self._losses.append((group, identify(envelope)))
                if self._losses.copy().count((group, identify(envelope))) > _EXCUSED_LOSSES:
                    raise
            raise InboxUnavailable(f"Cannot use the inbox in {self._database}: {reason}") from error

    def _choose_factory(self, kind: type, timeout: float | None) -> Callable[[], Any]:
        if self._session_factory is not None:
            session = self._session_factory()
            if isinstance(session, kind):
                return self._session_factory
            if not isinstance(session, Session | AsyncSession):
                raise InvalidConfig(
                    f"session_factory returned a {type(session).__name__}. "
                    "Pass SQLAlchemy's async_sessionmaker(engine) or sessionmaker(engine)."
                )
        if kind is AsyncSession:
            return async_sessionmaker(self._choose_pool(timeout).engine)
        if self._sync_engine is None:
            self._sync_engine = self._database.create_sync_engine()
        return sessionmaker(self._sync_engine)

    def _choose_pool(self, timeout: float | None) -> Database:
        """Return a pool whose sessions may be idle for longer than a handler's ``timeout``."""
        if timeout is None or self._database.dialect != "mysql":
            return self._database
        idle_timeout = max(_MYSQL_IDLE_SECONDS, timeout + TIMEOUT)
        if idle_timeout not in self._pools:
            self._pools[idle_timeout] = self._create_pool(idle_timeout=idle_timeout)
        return self._pools[idle_timeout]

    def _check(self, session: Session) -> bool:
        """Refuse an unsuitable session. Return whether a bare id must be read in another one.

        In the handler's transaction, that read would fix MySQL's snapshot too early, keep SQLite
        from waiting for the write lock, and make unrelated handlers conflict under SERIALIZABLE.
        """
        database = self._database
        with session:
            dialect, name, autocommit = describe_connection(session.connection())
            reads_apart = (
                dialect != "postgresql"
                or session.connection().get_isolation_level() == "SERIALIZABLE"
            )
        if dialect == "sqlite":
            name = str(Path(name).resolve()) if name else ":memory:"
        if dialect != database.dialect or (name and database.name and name != database.name):
            raise InvalidConfig(
                f"session_factory connects to the database {name!r}, but the inbox is in "
                f"{database}. Set events.database.url to the application's database."
            )
        if autocommit:
            fix = "Use an engine with transactions."
            if dialect == "sqlite":
                fix += " If its connections have sqlite3's autocommit=True, remove that option."
            raise InvalidConfig(
                "session_factory uses AUTOCOMMIT, so a failed handler could not be rolled back. "
                + fix
            )
        return reads_apart


async def await_handler(call: Handler, envelope: Envelope, session: AsyncSession) -> None:
    """Run an async handler, which must not end the session's transaction."""
    with _forbid_commit_and_rollback(session.sync_session):
        await call(envelope, session)


def call_handler(call: Handler, envelope: Envelope, session: Session) -> None:
    """Run a synchronous handler, which must not end the session's transaction."""
    with _forbid_commit_and_rollback(session):
        result = call(envelope, session)
    if inspect.iscoroutine(result) or inspect.isgenerator(result):
        result.close()
        raise TypeError(f"A handler that takes tx returned {result!r}. Use async def.")


@lru_cache(maxsize=16)
def _build_claim(table: str, *, reads_bare_id: bool) -> sa.TextClause:
    condition = _NO_BARE_ID.format(table=table) if reads_bare_id else ""
    return sa.text(_CLAIM_NEW.format(table=table, condition=condition))


@contextmanager
def _forbid_commit_and_rollback(session: Session) -> Iterator[None]:
    def before_commit(_: Session) -> None:
        if not session.in_nested_transaction():
            raise EventBusError(_OWNED_BY_INBOX)

    def after_rollback(_: Session, transaction: SessionTransaction) -> None:
        if transaction.parent is None:
            raise EventBusError(_OWNED_BY_INBOX)

    sa.event.listen(session, "before_commit", before_commit)
    sa.event.listen(session, "after_soft_rollback", after_rollback)
    try:
        yield
    finally:
        sa.event.remove(session, "before_commit", before_commit)
        sa.event.remove(session, "after_soft_rollback", after_rollback)


def _describe_account(engine: sa.Engine) -> Database | None:
    """Return the watchdog's login as the engine's user, unless it might be unencrypted."""
    try:
        refuse_hidden_settings(engine)
    except ConfigError:
        _LOG.warning(
            "Tidegate cannot see the TLS settings of the session_factory's engine %s, so it does "
            "not detect when a handler's connection goes silent. Give that engine Tidegate's "
            "database user, or use connect_args instead of a creator, pool or do_connect listener.",
            engine.url,
        )
        return None
    return Database(build_engine_url(engine))
