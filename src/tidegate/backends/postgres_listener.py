"""A process's one ``LISTEN`` connection to a database, which also runs its periodic checks.

The relay, the broker and the cluster each check something every few seconds. Their timers fire
together (`on_the_second`), and the statements that arrive within `_GATHER` are sent as one. That
also shows that the connection still works. It is only a saving: if the combined statement fails or
is slow, each caller runs its own on the pool. So they must be idempotent, and none of them, such as
a lease's renewal, waits long for another.
"""

from __future__ import annotations

import asyncio
import logging
import re
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.backends.postgres_session import INDEX_SCANS, Session
from tidegate.backends.sql import TIMEOUT
from tidegate.tasks import Jobs

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from tidegate.backends.sql import Database


_LOG: Final = logging.getLogger("tidegate.events")
_GATHER: Final = 0.02
_SETTINGS: Final = INDEX_SCANS | {"statement_timeout": "500ms"}
_COMBINED_TIMEOUT: Final = 1.0
_MAX_COMBINED: Final = 32
_PARAMETER: Final = re.compile(r"""("[^"]*"|'[^']*')|\$(\d+)""")


class Subscription(NamedTuple):
    """What to call for a notification channel.

    Attributes:
        on_notify: gets the payload. It also gets an empty one whenever listening starts, since
            notifications may have been missed until then.
        on_lost: called when listening ends.
    """

    channel: str
    on_notify: Callable[[str], None]
    on_lost: Callable[[], None]


class _Check(NamedTuple):
    sql: str
    arguments: Sequence[object]
    rows: asyncio.Future[list[Any] | None]


class Listener:
    """Connects at the first `subscribe`. Behind a pooler it does nothing.

    Attributes:
        wanted: clear it to leave a dropped connection closed.
    """

    def __init__(self, database: Database) -> None:
        self.wanted = asyncio.Event()
        self._database = database
        self._jobs = Jobs(_LOG)
        self._subscriptions: dict[Subscription, bool] = {}  # whether each is being served
        self._checks: list[_Check] = []  # for the next combined statement
        self._accepts_checks = False  # connected, and not stuck on a statement
        self._behind_pooler = False
        self._wakeup = asyncio.Event()

    def subscribe(self, subscription: Subscription) -> None:
        """Start listening soon. Idempotent."""
        self._subscriptions.setdefault(subscription, False)
        self._wakeup.set()
        if not self._jobs.running:
            self._jobs.repeat("Listening to the database", self._run, 0.1, retry=1.0)

    def unsubscribe(self, subscription: Subscription) -> None:
        """Make no more calls for a subscription. Idempotent."""
        self._subscriptions.pop(subscription, None)

    def serves(self, subscription: Subscription) -> bool:
        """Return whether a subscription gets notifications now. Thread-safe."""
        return self._subscriptions.get(subscription, False)

    async def fetch(self, sql: str, arguments: Sequence[object]) -> list[Any] | None:
        """Run a check together with others. Return its rows, or ``None`` if the caller has to."""
        if not self._accepts_checks or len(self._checks) >= _MAX_COMBINED:
            return None
        check = _Check(sql, arguments, asyncio.get_running_loop().create_future())
        self._checks.append(check)
        self._wakeup.set()
        await asyncio.wait([check.rows], timeout=_COMBINED_TIMEOUT)
        if check.rows.cancel():
            self._accepts_checks = False
            return None
        return check.rows.result()

    async def close(self) -> None:
        """Close the connection."""
        await self._jobs.cancel_tasks()

    async def _run(self) -> None:
        """Listen until the connection fails."""
        await self.wanted.wait()
        if self._behind_pooler:
            await asyncio.Future()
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
            self._accepts_checks = False
            checks, self._checks = self._checks, []
            _give_back(checks)
            for one in [one for one, served in self._subscriptions.items() if served]:
                self._subscriptions[one] = False
                one.on_lost()
            if session is not None:
                await session.discard()

    async def _serve(self, session: Session) -> None:
        session.driver.add_termination_listener(lambda _: self._wakeup.set())
        while session.usable:
            self._wakeup.clear()
            self._accepts_checks = True
            async with asyncio.timeout(TIMEOUT):
                for one in [one for one, served in self._subscriptions.items() if not served]:
                    with session.watch:
                        await session.driver.add_listener(one.channel, self._dispatch)
                    if one in self._subscriptions:
                        self._subscriptions[one] = True
                        one.on_notify("")
                if self._checks:
                    await asyncio.sleep(_GATHER)
                    await self._run_checks(session)
                    continue
            await self._wakeup.wait()

    def _dispatch(self, _connection: object, _pid: int, channel: str, payload: str) -> None:
        for one in list(self._subscriptions):
            if one.channel == channel:
                one.on_notify(payload)

    async def _run_checks(self, session: Session) -> None:
        # Sorted, so that the same checks reuse their prepared statement.
        checks = sorted((one for one in self._checks if not one.rows.done()), key=lambda c: c.sql)
        self._checks = []
        try:
            rows = await session.fetch(*_combine(checks), reuse=True) if checks else []
            for index, check in enumerate(checks):
                if not check.rows.done():
                    check.rows.set_result([row for number, row in rows if number == index])
        except Exception as error:
            _LOG.debug("The combined checks of %s failed: %r", self._database, error)
            if not session.survives(error):
                raise
        finally:
            _give_back(checks)


def _give_back(checks: list[_Check]) -> None:
    for check in checks:
        if not check.rows.done():
            check.rows.set_result(None)


def _combine(checks: list[_Check]) -> tuple[str, list[object]]:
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
