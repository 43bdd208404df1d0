"""A process's one ``LISTEN`` connection to a database, which also runs its periodic checks.

The relay, the broker and the cluster each check something every few seconds. Their timers fire
together (`on_the_second`), and the statements that arrive within `_GATHER` are sent as one. That
also shows that the connection still works. It is only a saving: if the combined statement fails or
is slow, each caller runs its own on the pool. So they must be idempotent, and none of them, such as
a lease's renewal, waits long for another.

The read that a notification calls for can run here too, alone and at once. That avoids the pool.
One notification can call for a read per durable handler, so those reads have the lowest priority.
"""

from __future__ import annotations

import asyncio
import logging
import re
from contextlib import asynccontextmanager
from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.tasks import Jobs
from tidegate.backends.postgres.listen_url import probe_notifications
from tidegate.backends.postgres.session import INDEX_SCANS, Session
from tidegate.backends.sql.database import TIMEOUT

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Sequence

    from tidegate.backends.postgres.listen_url import Fetch
    from tidegate.backends.sql.database import Database


_LOG: Final = logging.getLogger("tidegate.events")
_GATHER: Final = 0.02
_SETTINGS: Final = INDEX_SCANS | {"statement_timeout": "500ms"}
_WAIT_TIMEOUT: Final = 1.0
_MAX_WAITING: Final = 32
_PARAMETER: Final = re.compile(r"""("[^"]*"|'[^']*')|\$(\d+)""")


class NotifySubscription(NamedTuple):
    """What to call for a notification channel.

    Attributes:
        on_notify: gets the payload. It also gets an empty one whenever listening starts, since
            notifications may have been missed until then.
        on_lost: called when listening ends.
    """

    channel: str
    on_notify: Callable[[str], None]
    on_lost: Callable[[], None]


class _Statement(NamedTuple):
    sql: str
    arguments: Sequence[object]
    rows: asyncio.Future[list[Any] | None]


class Listener:
    """Connects at the first `subscribe`. Behind a proxy it does nothing without a ``listen_url``.

    Args:
        database: the pool.
        slot: its share of the pool's limit, which it holds while it has one of those connections.
        fetch_on_pool: runs a statement on another connection.

    Attributes:
        wanted: clear it to leave a dropped connection closed.
    """

    def __init__(self, database: Database, slot: asyncio.Semaphore, fetch_on_pool: Fetch) -> None:
        self.wanted = asyncio.Event()
        self._database = database
        self._slot = slot
        self._fetch_on_pool = fetch_on_pool
        self._listen_database: Database | None = None  # the pool of the listen_url
        self._is_proven = False  # a test notification has arrived there at some time
        self._is_rejected = False  # the first one has not, so the listen_url stays unused
        self._got_listen_url = asyncio.Event()  # ends the wait behind a proxy
        self._jobs = Jobs(_LOG)
        self._subscriptions: dict[NotifySubscription, bool] = {}  # whether each is being served
        self._checks: list[_Statement] = []  # for the next combined statement
        self._checks_due = False  # their `_GATHER` has passed
        self._reads: list[_Statement] = []
        self._low_priority_reads: list[_Statement] = []
        self._accepting = False  # connected, and not stuck on a statement
        self._changed = False  # the connection's channels may differ from the subscriptions'
        self._behind_proxy = False  # the pool's connections are not direct
        self._wakeup = asyncio.Event()

    def use_listen_url(self, url: str) -> None:
        """Connect to this URL from now on, unless an earlier call has named one."""
        if self._listen_database is None:
            self._listen_database = self._database.create_twin(url)
            self._got_listen_url.set()

    def subscribe(self, subscription: NotifySubscription) -> None:
        """Start listening soon. Idempotent."""
        if subscription not in self._subscriptions:
            self._subscriptions[subscription], self._changed = False, True
            self._wakeup.set()
        if not self._jobs.running:
            self._jobs.repeat("Listening to the database", self._run, 0.1, retry=1.0)

    def unsubscribe(self, subscription: NotifySubscription) -> None:
        """Make no more calls for a subscription. Idempotent."""
        if self._subscriptions.pop(subscription, None) is not None:
            self._changed = True
            self._wakeup.set()

    def serves(self, subscription: NotifySubscription) -> bool:
        """Return whether a subscription gets notifications now. Thread-safe."""
        return self._subscriptions.get(subscription, False)

    async def fetch(
        self,
        sql: str,
        arguments: Sequence[object],
        *,
        combine: bool,
        low_priority: bool = False,
        wait: float = _WAIT_TIMEOUT,
    ) -> Any:
        """Run a quick, idempotent statement. Return its rows, or ``None`` if the caller has to."""
        reads = self._low_priority_reads if low_priority else self._reads
        queue = self._checks if combine else reads
        loop = asyncio.get_running_loop()
        if not self._accepting or len(queue) >= _MAX_WAITING:
            return None
        statement = _Statement(sql, arguments, loop.create_future())
        if not combine:
            self._wakeup.set()
        elif not queue:
            loop.call_later(_GATHER, self._end_gathering)
        queue.append(statement)
        timer = loop.call_later(wait, self._give_up, statement)
        try:
            return await statement.rows
        finally:
            timer.cancel()

    async def close(self) -> None:
        """Close the connection."""
        try:
            await self._jobs.cancel_tasks()
        finally:
            if self._listen_database is not None:
                await self._listen_database.close()

    def _end_gathering(self) -> None:
        self._checks_due = True
        self._wakeup.set()

    def _give_up(self, statement: _Statement) -> None:
        self._accepting = False
        self._wakeup.set()  # if only the event loop was blocked, `_serve` is idle and accepts again
        _give_back([statement])

    async def _run(self) -> None:
        await self.wanted.wait()
        self._got_listen_url.clear()
        if self._listen_database is not None and not self._is_rejected:
            await self._listen_on_url(self._listen_database)
        elif self._behind_proxy:
            if not self._is_rejected:  # which has been reported
                _report_polling(str(self._database))
            await self._got_listen_url.wait()
        else:
            await self._listen_on_pool()

    async def _listen_on_pool(self) -> None:
        """Listen until the connection fails, unless it is a proxy's."""
        async with self._slot, self._connect(self._database) as session:
            if session.direct:
                await self._serve(session, runs_statements=True)
            else:  # it might notify its other clients instead
                self._behind_proxy = True
                await session.release()

    async def _listen_on_url(self, database: Database) -> None:
        """Listen until the connection fails, unless it passes no notifications."""
        async with self._connect(database) as session:
            probe = await probe_notifications(session, self._fetch_on_pool)
            if probe.is_notified:
                self._is_proven = True
                session.direct = probe.keeps_session
                await self._serve(session, runs_statements=probe.has_same_scope)
            elif self._is_proven:  # during a failover, the two URLs can lead to different servers
                raise ConnectionError("a test notification did not arrive on listen_url")
            else:
                self._is_rejected = True
                _report_rejection(str(database), str(self._database))

    @asynccontextmanager
    async def _connect(self, database: Database) -> AsyncIterator[Session]:
        """Borrow a connection. Afterwards, close it and tell those who depended on it."""
        session = None
        try:
            async with asyncio.timeout(TIMEOUT):
                session = await Session.borrow(database)
            yield session
        except Exception as error:
            raise database.translate(error) from error
        finally:
            _give_back(self._checks + self._reads + self._low_priority_reads)
            self._accepting = False
            self._checks = []
            self._reads = []
            self._low_priority_reads = []
            for subscription in [
                subscription for subscription, served in self._subscriptions.items() if served
            ]:
                self._subscriptions[subscription] = False
                subscription.on_lost()
            if session is not None:
                await session.discard()

    async def _serve(self, session: Session, *, runs_statements: bool) -> None:
        async with asyncio.timeout(TIMEOUT):
            await session.configure(_SETTINGS)
        session.driver.add_termination_listener(lambda _: self._wakeup.set())
        channels: set[str] = set()
        self._changed = True
        while session.usable:
            self._wakeup.clear()
            self._accepting = runs_statements
            if self._checks_due:
                checks = self._checks
                self._checks = []
                self._checks_due = False
                await self._send(session, checks, combine=True)
            elif self._reads:
                await self._send(session, [self._reads.pop(0)], combine=False)
            elif self._changed:
                self._changed = False
                await self._update_channels(session, channels)
            elif self._low_priority_reads:
                await self._send(session, [self._low_priority_reads.pop(0)], combine=False)
            else:
                await self._wakeup.wait()

    async def _update_channels(self, session: Session, channels: set[str]) -> None:
        wanted = {subscription.channel for subscription in self._subscriptions}
        with session.watch:
            async with asyncio.timeout(TIMEOUT):
                for name in channels - wanted:
                    await session.driver.remove_listener(name, self._dispatch)
                for name in wanted - channels:
                    await session.driver.add_listener(name, self._dispatch)
        channels.clear()
        channels.update(wanted)
        for subscription, served in list(self._subscriptions.items()):
            if not served and subscription.channel in channels:
                self._subscriptions[subscription] = True
                subscription.on_notify("")

    def _dispatch(self, _connection: object, _pid: int, channel: str, payload: str) -> None:
        for subscription in list(self._subscriptions):
            if subscription.channel == channel:
                subscription.on_notify(payload)

    async def _send(self, session: Session, statements: list[_Statement], *, combine: bool) -> None:
        # Sorted, so that the same checks reuse their prepared statement.
        waiting = sorted(
            (statement for statement in statements if not statement.rows.done()),
            key=lambda s: s.sql,
        )
        if not waiting:
            return
        sql, arguments = _combine(waiting) if combine else waiting[0][:2]
        try:
            async with asyncio.timeout(TIMEOUT):
                rows = await session.fetch(sql, arguments, reuse=True)
            for index, statement in enumerate(waiting):
                if not statement.rows.done():
                    own = [row for number, row in rows if number == index] if combine else rows
                    statement.rows.set_result(own)
        except Exception as error:
            _LOG.debug("A statement on the listening connection failed: %r", error)
            if not session.survives(error):
                raise
        finally:
            _give_back(waiting)


@lru_cache(maxsize=64)  # a process can have several pools for a database, and restart them
def _report_polling(database: str) -> None:
    _LOG.info(
        "This process polls %s for events, because a pooler or proxy may not pass notifications. "
        "To end that, set listen_url to a direct or session-mode URL, which may be the same one: "
        'Live(engine, listen_url=...), TIDEGATE["LISTEN_URL"] in Django, or the option '
        "?listen_url= of a broker's or outbox's URL.",
        database,
    )


@lru_cache(maxsize=64)
def _report_rejection(listen_database: str, database: str) -> None:
    _LOG.warning(
        "A test notification did not arrive on listen_url %s, so this process does not use it, and "
        "polls if it is behind a pooler. Set listen_url to a URL that leads to the same database "
        "as %s, directly or through a pooler in session mode.",
        listen_database,
        database,
    )


def _give_back(statements: list[_Statement]) -> None:
    for statement in statements:
        if not statement.rows.done():
            statement.rows.set_result(None)


def _combine(checks: list[_Statement]) -> tuple[str, list[object]]:
    """Build one statement whose rows are a check's index and one of its rows, as a record.

    WITH c0 AS (...), c1 AS (...) SELECT 0, c0 FROM c0 UNION ALL SELECT 1, c1 FROM c1
    """
    parts = []
    arguments: list[object] = []
    for index, check in enumerate(checks):
        parts.append(f"c{index} AS MATERIALIZED ({_renumber(check.sql, len(arguments))})")
        arguments += check.arguments
    selects = (f"SELECT {index}, c{index} FROM c{index}" for index in range(len(checks)))  # noqa: S608
    return f"WITH {', '.join(parts)} {' UNION ALL '.join(selects)}", arguments


def _renumber(sql: str, offset: int) -> str:
    """Add to the number of each parameter, outside quotes."""
    return _PARAMETER.sub(lambda found: found[1] or f"${int(found[2]) + offset}", sql)
