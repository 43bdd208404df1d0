"""A process's one ``LISTEN`` connection to a database, which also runs its periodic checks.

The relay, the broker and the cluster each check something every few seconds. Their timers fire
together (`on_the_second`), and the statements that arrive within `_GATHER` are sent as one. That
also shows that the connection still works. It is only a saving: if the combined statement fails or
is slow, each caller runs its own on the pool. So they must be idempotent, and none of them, such as
a lease's renewal, waits long for another.

The read that a notification calls for can run here too, alone and at once. That avoids the pool.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate._internal.tasks import Jobs
from tidegate.backends.postgres.session import INDEX_SCANS, Session
from tidegate.backends.sql.database import TIMEOUT

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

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
    """Connects at the first `subscribe`. Behind a pooler it does nothing.

    It holds ``slot``, its share of the connection limit, while it is connected.

    Attributes:
        wanted: clear it to leave a dropped connection closed.
    """

    def __init__(self, database: Database, slot: asyncio.Semaphore) -> None:
        self.wanted = asyncio.Event()
        self._database = database
        self._slot = slot
        self._jobs = Jobs(_LOG)
        self._subscriptions: dict[NotifySubscription, bool] = {}  # whether each is being served
        self._checks: list[_Statement] = []  # for the next combined statement
        self._checks_due = False  # their `_GATHER` has passed
        self._reads: list[_Statement] = []
        self._accepting = False  # connected, and not stuck on a statement
        self._changed = False  # the connection's channels may differ from the subscriptions'
        self._behind_pooler = False
        self._wakeup = asyncio.Event()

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
        self, sql: str, arguments: Sequence[object], *, combine: bool, wait: float = _WAIT_TIMEOUT
    ) -> Any:
        """Run a quick, idempotent statement. Return its rows, or ``None`` if the caller has to."""
        queue = self._checks if combine else self._reads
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
        await self._jobs.cancel_tasks()

    def _end_gathering(self) -> None:
        self._checks_due = True
        self._wakeup.set()

    def _give_up(self, statement: _Statement) -> None:
        self._accepting = False
        _give_back([statement])

    async def _run(self) -> None:
        await self.wanted.wait()
        if self._behind_pooler:
            await asyncio.Future()
        async with self._slot:
            await self._listen()

    async def _listen(self) -> None:
        """Listen until the connection fails."""
        session = None
        try:
            async with asyncio.timeout(TIMEOUT):
                session = await Session.borrow(self._database)
                if not session.direct:  # it would notify its other clients instead
                    self._behind_pooler = True
                    await session.release()
                    return
                await session.configure(_SETTINGS)
            await self._serve(session)
        except Exception as error:
            raise self._database.translate(error) from error
        finally:
            _give_back(self._checks + self._reads)
            self._accepting = False
            self._checks = []
            self._reads = []
            for subscription in [
                subscription for subscription, served in self._subscriptions.items() if served
            ]:
                self._subscriptions[subscription] = False
                subscription.on_lost()
            if session is not None:
                await session.discard()

    async def _serve(self, session: Session) -> None:
        session.driver.add_termination_listener(lambda _: self._wakeup.set())
        channels: set[str] = set()
        self._changed = True
        while session.usable:
            self._wakeup.clear()
            self._accepting = True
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
