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
    from collections.abc import AsyncIterator, Sequence

    from sqlalchemy.ext.asyncio import AsyncEngine
    from sqlalchemy.pool import ConnectionPoolEntry


_LOG: Final = logging.getLogger("tidegate.events")
_USUAL_SIZE: Final = 2
_DEFAULT_LIMIT: Final = 20
_URGENT_RETRY: Final = 0.05
_GROW_AFTER: Final = 0.25
_IDLE_SECONDS: Final = 5.0

_open: Final[dict[tuple[asyncio.AbstractEventLoop, str, int], SharedPostgres]] = {}


class SharedPostgres(Database):
    """A small pool and a `Listener`. Get it from `acquire`, and give it back with `release`.

    The pool grows past `_USUAL_SIZE` only for a caller that has waited `_GROW_AFTER`. So a burst
    takes turns, but nobody is stuck behind slow statements. Idle connections close, except for the
    last one while any user is awake.

    Each connection in use takes one of ``limit`` slots. One slot is reserved for the listener and
    `fetch_urgently`. Lanes may keep all but one of the others. That one serves everything else in
    turn, so nobody may wait for a second connection while holding it.
    """

    def __init__(self, url: str, limit: int) -> None:
        super().__init__(url, pool_use_lifo=True)
        self.max_connections = limit
        self.responded_at = 0.0  # when a broker's statement last succeeded; its pools set this
        self._reserved_slot = asyncio.Semaphore()
        self._slots = asyncio.Semaphore(limit - 1)
        self._keepable = asyncio.Semaphore(limit - 2)
        self.listener = Listener(self, self._reserved_slot, self.fetch_urgently)
        self._key = asyncio.get_running_loop(), url, limit
        self._users: dict[object, bool] = {}  # whether each is awake
        self._turns = asyncio.Semaphore(_USUAL_SIZE)
        self._idle: dict[ConnectionPoolEntry, float] = {}  # since when; the oldest first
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
        async with self.take_turn(), self._borrow_session() as session:
            yield session

    @property
    def can_keep_session(self) -> bool:
        """Whether the limit has room for `keep_session`."""
        return not self._keepable.locked()

    @asynccontextmanager
    async def keep_session(self) -> AsyncIterator[Session]:
        """Borrow a connection for long. It is closed afterwards, so its settings may be changed."""
        async with self._keepable, self._slots:
            session = await Session.borrow(self)
            try:
                yield session
            finally:
                await session.discard()

    async def fetch_urgently(self, sql: str, arguments: Sequence[object]) -> Any:
        """Run a quick, idempotent statement without queueing. The caller sets the timeout."""
        while True:
            for slot in self._slots, self._reserved_slot:
                if not slot.locked():
                    async with slot, self._borrow_session() as session:
                        return await session.fetch(sql, arguments)
            rows = await self.listener.fetch(sql, arguments, combine=False, wait=TIMEOUT)
            if rows is not None:
                return rows
            await asyncio.sleep(_URGENT_RETRY)

    @asynccontextmanager
    async def _borrow_session(self) -> AsyncIterator[Session]:
        session = await Session.borrow(self)
        try:
            yield session
        except BaseException as error:
            if not session.survives(error):
                await session.discard(error)
            raise
        finally:
            await session.release()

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
                yield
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
