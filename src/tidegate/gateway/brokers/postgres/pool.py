"""Runs single statements in autocommit, so that a paused process never holds a lock."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from time import monotonic
from typing import TYPE_CHECKING, Any, Final

from tidegate.backends.postgres_pooler import is_pooled, load_array_types
from tidegate.backends.sql_pool import get_watch
from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.backends.sql import Database


NOT_RUNNING: Final = "the broker is not running"
_NOT_EXECUTED: Final = "The statement had no effect."
_FAIL_FAST_SECONDS: Final = 0.5
_BEGIN: Final = (
    "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '3s'"
)


def was_not_executed(error: BrokerUnavailable) -> bool:
    """Return whether a failed statement certainly had no effect."""
    return _NOT_EXECUTED in getattr(error, "__notes__", ())


class _Session:
    """An asyncpg connection under the policy of `Database`, opened on demand."""

    def __init__(self, database: Database) -> None:
        self.listening = False
        self._database = database
        self._connection: AsyncConnection | None = None
        self._driver: Any = None
        self._watch: Any = None
        self._prepared: dict[str, Any] = {}
        self._direct = self._needs_begin = False

    async def open(self, on_notify: Callable[[], None] | None) -> None:
        if self._connection is not None and (self._watch.outdated or not await self._is_alive()):
            await self.close()
        if self._connection is None:
            self._connection = await self._database.engine.connect()
            self._driver = (await self._connection.get_raw_connection()).driver_connection
            self._watch, self._prepared = get_watch(self._connection), {}
            with self._watch:
                isolation = await self._driver.fetchval("SHOW transaction_isolation")
                self._direct = not await is_pooled(self._driver)
                if not self._direct:
                    await load_array_types(self._driver)
            self._needs_begin = isolation != "read committed"
        if on_notify is not None and self._direct and not self.listening:
            with self._watch:
                await self._driver.add_listener("tidegate_broker", lambda *_: on_notify())
            self.listening = True

    async def fetch(self, statement: str, arguments: tuple[object, ...], *, reuse: bool) -> Any:
        driver = self._driver
        with self._watch:
            if self._needs_begin:
                await driver.execute(_BEGIN)
            if reuse and self._direct:
                if statement not in self._prepared:
                    name = f"tidegate_{len(self._prepared)}"
                    self._prepared[statement] = await driver.prepare(statement, name=name)
                rows = await self._prepared[statement].fetch(*arguments)
            else:
                rows = await driver.fetch(statement, *arguments)
            if self._needs_begin:
                await driver.execute("COMMIT")
        return rows

    async def close(self, error: BaseException | None = None) -> None:
        connection, self._connection, self.listening = self._connection, None, False
        if connection is not None:
            if self._driver is not None:
                self._driver.terminate()
            await connection.invalidate(error)  # with an error, its session is ended too
            await connection.close()

    async def _is_alive(self) -> bool:
        with suppress(Exception):
            if not self.listening and self._watch.needs_ping():
                with self._watch:
                    await self._driver.execute("SELECT 1")
            return not self._driver.is_closed()
        return False


class Pool:
    """A fixed number of connections. Every failure raises `BrokerUnavailable`.

    Attributes:
        schema: the quoted schema of the broker's tables.
        on_notify: if set, called when any process has appended, unless a pooler is in between.
    """

    def __init__(self, database: Database, size: int, timeout: float) -> None:
        self.schema = ""
        self.on_notify: Callable[[], None] | None = None
        self._database = database
        self._timeout = timeout
        self._idle = [_Session(database) for _ in range(size)]
        self._free = asyncio.Semaphore(size)
        self._calls: set[asyncio.Task[Any]] = set()
        self._fail_until = 0.0
        self._closed = False

    @property
    def listening(self) -> bool:
        """Whether an idle connection receives notifications."""
        return any(session.listening for session in self._idle)

    async def call(self, function: str, *arguments: object, columns: str = "*") -> Any:
        """Return the rows of one of the broker's SQL functions."""
        places = ", ".join(f"${index + 1}" for index in range(len(arguments)))
        statement = f"SELECT {columns} FROM @{function}({places})"  # noqa: S608
        return await self.fetch(statement, *arguments, reuse=True)

    async def fetch(self, statement: str, *arguments: object, reuse: bool = False) -> Any:
        """Return a statement's rows. ``@`` stands for the prefix of the broker's SQL objects.

        With ``reuse`` the plan is kept, so it must not depend on the size of a table.
        """
        statement = statement.replace("@", f"{self.schema}.tidegate_broker_")
        try:
            async with asyncio.timeout(self._timeout):
                await self._free.acquire()
        except TimeoutError as error:
            raise self._translate(error, sent=False) from error
        if self._closed:
            self._free.release()
            raise BrokerUnavailable(NOT_RUNNING)
        # In a task of its own, so that a cancelled caller does not cost a connection.
        call = asyncio.create_task(self._run(statement, arguments, reuse=reuse))
        self._calls.add(call)
        call.add_done_callback(self._finish)
        await asyncio.wait([call])
        if call.cancelled():
            raise BrokerUnavailable(NOT_RUNNING)
        return call.result()

    async def close(self) -> None:
        """Fail all calls and close the connections."""
        self._closed = True
        if calls := [call for call in self._calls if call.cancel()]:
            await asyncio.wait(calls)
        for session in self._idle:
            await session.close()

    def _finish(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        self._free.release()
        if not call.cancelled():
            call.exception()  # its caller may be gone

    async def _run(self, statement: str, arguments: tuple[object, ...], *, reuse: bool) -> Any:
        if monotonic() < self._fail_until:  # or each chunk of a batch would wait for the timeout
            raise self._translate(TimeoutError(), sent=False)
        session, sent = self._idle.pop(), False
        try:
            async with asyncio.timeout(self._timeout):
                await session.open(self.on_notify)
                sent = True
                return await session.fetch(statement, arguments, reuse=reuse)
        except asyncio.CancelledError:
            await session.close()  # at once, before asyncpg connects to cancel the statement
            raise
        except Exception as error:
            timed_out = isinstance(error, TimeoutError)
            await session.close(error if timed_out else None)
            if timed_out and not sent:
                self._fail_until = monotonic() + _FAIL_FAST_SECONDS
            raise self._translate(error, sent=sent) from error
        finally:
            self._idle.append(session)

    def _translate(self, error: Exception, *, sent: bool) -> BrokerUnavailable:
        missing = getattr(error, "sqlstate", None) in {"3F000", "42883"}  # schema, function
        cause = self._database.missing_tables() if missing else self._database.translate(error)
        failure = BrokerUnavailable(str(cause))
        if not sent or getattr(error, "severity_en", None) == "ERROR":
            failure.add_note(_NOT_EXECUTED)
        return failure
