"""The connections that a process's relay, broker and cluster state share to one database."""

from __future__ import annotations

import asyncio
import logging
from contextlib import asynccontextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

import sqlalchemy as sa
from sqlalchemy.util import greenlet_spawn

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import Jobs
from tidegate.backends.postgres.listen_url import read_listen_url
from tidegate.backends.postgres.listener import Listener
from tidegate.backends.postgres.session import Session
from tidegate.backends.sql.database import TIMEOUT, Database
from tidegate.backends.sql.drivers import LISTEN_OPTION

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from sqlalchemy.ext.asyncio import AsyncEngine
    from sqlalchemy.pool import ConnectionPoolEntry


_LOG: Final = logging.getLogger("tidegate.events")
_USUAL_SIZE: Final = 2
_DEFAULT_LIMIT: Final = 20
_URGENT_RETRY: Final = 0.05
_GROW_AFTER: Final = 0.25
_IDLE_SECONDS: Final = 5.0
_TOO_MANY_CONNECTIONS: Final = "53300"

_open: Final[dict[tuple[asyncio.AbstractEventLoop, str, int], SharedPostgres]] = {}


class _CompactPool(sa.AsyncAdaptedQueuePool):
    """Drops an entry that is returned without a connection.

    Such an entry would lie on top of the idle connections. While the server refuses new
    connections, every caller would draw it and fail.
    """

    # By default, the pool would log each checkout under Tidegate's logger.
    _sqla_logger_namespace = "sqlalchemy.pool.impl.AsyncAdaptedQueuePool"

    def _do_return_conn(self, record: ConnectionPoolEntry) -> None:
        if record.dbapi_connection is None:
            self._dec_overflow()
        else:
            super()._do_return_conn(record)


class SharedPostgres(Database):
    """A small pool and a `Listener`. Get it from `acquire`, and give it back with `release`.

    The pool grows past `_USUAL_SIZE` only for a caller that has waited `_GROW_AFTER`. So a burst
    takes turns, but nobody is stuck behind slow statements. Idle connections close, except for the
    last one while any user is awake.

    Each connection in use takes one of ``limit`` slots. One slot is reserved for the listener and
    `fetch_urgently`. Lanes may keep all but one of the others. That one serves everything else in
    turn, so nobody may wait for a second connection while holding it.

    The server's own limit may be lower. If it refuses a further connection, `session` waits for one
    that this pool has.
    """

    def __init__(self, url: str, limit: int) -> None:
        super().__init__(url, poolclass=_CompactPool, pool_use_lifo=True)
        self.max_connections = limit
        self.responded_at = 0.0  # when a broker's statement last succeeded; its pools set this
        self.on_outage: set[Callable[[], None]] = set()  # see `OutboxDatabase.report_outage`
        self._reserved_slot = asyncio.Semaphore()
        self._slots = asyncio.Semaphore(limit - 1)
        self._keepable = asyncio.Semaphore(limit - 2)
        self.listener = Listener(self, self._reserved_slot, self.fetch_urgently)
        self._key = asyncio.get_running_loop(), url, limit
        self._users: dict[object, bool] = {}  # whether each is awake
        self._turns = asyncio.Semaphore(_USUAL_SIZE)
        self._idle: dict[ConnectionPoolEntry, float] = {}  # since when; the oldest first
        self._unkept = limit - 1  # the slots that are neither reserved nor in `keep_session`
        self._reads = 0  # the callers of `limit_reads` that are admitted
        self._in_turn = 0  # the callers of `take_turn` that have a slot
        self._refused = 0  # those of them that wait because the server has refused a connection
        self._freed = asyncio.Event()  # set whenever a read or a turn ends
        self._jobs = Jobs(_LOG)
        self._jobs.repeat("Closing idle connections", self._close_idle, 1.0, periodic=True)

    @staticmethod
    def acquire(database: Database, user: object) -> SharedPostgres:
        """Return the running event loop's connections with the URL and limit of ``database``.

        The URL's option ``listen_url`` then serves all their users.

        Raises:
            InvalidConfig: that option is invalid.
        """
        database.follow_test_database()
        listen_url = read_listen_url(database.url)
        url = database.url.difference_update_query([LISTEN_OPTION])
        if not url.drivername.endswith(("+asyncpg", "+pg8000")):  # those ignore some PG* variables
            url = url.set(drivername="postgresql")
        limit = database.max_connections or _DEFAULT_LIMIT
        key = asyncio.get_running_loop(), url.render_as_string(hide_password=False), limit
        if key not in _open:
            _open[key] = SharedPostgres(key[1], limit)
        shared = _open[key]
        shared._users[user] = True  # noqa: SLF001
        shared.set_awake(user, awake=True)
        if listen_url is not None:
            shared.listener.use_listen_url(listen_url)
        return shared

    async def release(self, user: object) -> None:
        """End a use. The last one closes the connections."""
        if self._users.pop(user, None) is None:
            return
        self._update_listener()
        if not self._users:
            del _open[self._key]
            self._jobs.cancel()
            try:
                await self.listener.close()
                await self._jobs.cancel_tasks()
            finally:
                await self.close()

    def set_awake(self, user: object, *, awake: bool) -> None:
        """Record whether a user needs connections."""
        if user in self._users:
            self._users[user] = awake
            self._update_listener()

    @asynccontextmanager
    async def session(self) -> AsyncIterator[Session]:
        """Borrow a connection for single statements. The caller sets the timeout."""
        async with self.take_turn(), _using(await self._borrow_or_wait()) as session:
            yield session

    async def _borrow_or_wait(self) -> Session:
        while True:
            try:
                return await Session.borrow(self)
            except Exception as error:
                sqlstate = getattr(getattr(error, "orig", error), "sqlstate", None)
                if sqlstate != _TOO_MANY_CONNECTIONS or not await self._wait_for_return():
                    raise

    async def _wait_for_return(self) -> bool:
        """Wait until a connection is idle or none is in use. Return false if none was in use."""
        self._refused += 1  # first, so that this caller does not wait for itself
        try:
            if not (self._idle or self._is_lending):
                return False
            while self._is_lending and not self._idle:
                await self._wait_until_freed()
            return True
        finally:
            self._refused -= 1

    @property
    def _is_lending(self) -> bool:
        """Whether some caller may be about to return a connection."""
        return self._in_turn > self._refused

    async def _wait_until_freed(self) -> None:
        self._freed.clear()
        await self._freed.wait()

    @property
    def max_reads(self) -> int:
        """How many connections reads may use, so that one is left for writes if there are two."""
        return max(self._unkept - 1, 1)

    @asynccontextmanager
    async def limit_reads(self) -> AsyncIterator[None]:
        """Wait until fewer than `max_reads` reads are running. The caller sets the timeout."""
        while self._reads >= self.max_reads:
            await self._wait_until_freed()
        self._reads += 1
        try:
            yield
        finally:
            self._reads -= 1
            self._freed.set()

    @property
    def can_keep_session(self) -> bool:
        """Whether the limit has room for `keep_session`."""
        return not self._keepable.locked()

    @asynccontextmanager
    async def keep_session(self) -> AsyncIterator[Session]:
        """Borrow a connection for long. It is closed afterwards, so its settings may be changed."""
        async with self._keepable, self._slots:
            session = await Session.borrow(self)
            self._unkept -= 1
            try:
                yield session
            finally:
                self._unkept += 1
                await session.discard()

    async def fetch_urgently(self, sql: str, arguments: Sequence[object]) -> Any:
        """Run a quick, idempotent statement without queueing. The caller sets the timeout."""
        while True:
            for slot in self._slots, self._reserved_slot:
                if not slot.locked():
                    async with slot, _using(await Session.borrow(self)) as session:
                        return await session.fetch(sql, arguments)
            rows = await self.listener.fetch(sql, arguments, combine=False, wait=TIMEOUT)
            if rows is not None:
                return rows
            await asyncio.sleep(_URGENT_RETRY)

    @asynccontextmanager
    async def take_turn(self) -> AsyncIterator[None]:
        """Wait for a connection to become free: briefly, unless the limit allows no other."""
        has_turn = False
        if not self._turns.locked():
            has_turn = await self._turns.acquire()
        elif not self._idle:
            with suppress(TimeoutError):
                async with asyncio.timeout(_GROW_AFTER):
                    has_turn = await self._turns.acquire()
        try:
            async with self._slots:
                self._in_turn += 1
                try:
                    yield
                finally:
                    self._in_turn -= 1
                    self._freed.set()
        finally:
            if has_turn:
                self._turns.release()

    def _update_listener(self) -> None:
        if any(self._users.values()):
            self.listener.wanted.set()
        else:
            self.listener.wanted.clear()

    def _create_engine(self) -> AsyncEngine:
        def on_checkout(_connection: object, entry: ConnectionPoolEntry, _proxy: object) -> None:
            self._idle.pop(entry, None)

        def on_checkin(connection: Any, entry: ConnectionPoolEntry) -> None:
            if connection is not None:
                self._idle[entry] = monotonic()

        engine = super()._create_engine()
        sa.event.listen(engine.pool, "checkout", on_checkout, insert=True)  # before it is pinged
        sa.event.listen(engine.pool, "checkin", on_checkin)
        return engine

    async def _close_idle(self) -> None:
        awake = any(self._users.values())
        while len(self._idle) > awake:
            entry, since = next(iter(self._idle.items()))
            if awake and monotonic() < since + _IDLE_SECONDS:
                return
            del self._idle[entry]
            await greenlet_spawn(entry.close)  # it does not wait for the server


@asynccontextmanager
async def _using(session: Session) -> AsyncIterator[Session]:
    """Release a borrowed session at the end, or discard it if an error has left it unusable."""
    try:
        yield session
    except BaseException as error:
        if not session.survives(error):
            await session.discard(error)
        raise
    finally:
        await session.release()
