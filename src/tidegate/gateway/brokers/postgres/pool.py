"""Runs the broker's statements on the process's shared connections."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import is_periodic
from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.backends.postgres.shared import SharedPostgres


NOT_RUNNING: Final = "the broker is not running"
LOCK_TIMEOUT: Final = "55P03"
_NOT_EXECUTED: Final = "The statement had no effect."
_FAIL_FAST_SECONDS: Final = 0.5


def was_not_executed(error: BrokerUnavailable) -> bool:
    """Return whether a failed statement certainly had no effect."""
    return _NOT_EXECUTED in getattr(error, "__notes__", ())


def read_sqlstate(error: Exception) -> str:
    """Return the server's code for a failed statement, or an empty string."""
    return getattr(error.__cause__, "sqlstate", None) or ""


class Pool:
    """Uses at most ``size`` connections at a time. Every failure raises `BrokerUnavailable`.

    With ``prefers_listener``, every ``check`` runs on the listening connection if it can. With
    ``reads``, its statements also count towards `SharedPostgres.max_reads`.

    Attributes:
        schema: the quoted schema of the broker's tables.
    """

    def __init__(
        self,
        database: SharedPostgres,
        size: int,
        timeout: float,
        *,
        prefers_listener: bool = False,
        reads: bool = False,
    ) -> None:
        self.schema = ""
        self._database = database
        self.timeout = timeout
        self._prefers_listener = prefers_listener
        self._reads = reads
        self._free = asyncio.Semaphore(size)
        self._calls: set[asyncio.Task[Any]] = set()
        self._timed_out_at = float("-inf")  # when a statement last got no connection in time
        self._closed = False

    @property
    def is_busy(self) -> bool:
        """Whether a statement would have to wait, if only for that of a cancelled caller."""
        return self._free.locked()

    @property
    def has_one_reader(self) -> bool:
        """Whether a read that waits for a lock would hold up all other reads."""
        return self._database.max_reads == 1

    def owns(self, connection: AsyncConnection) -> bool:
        """Return whether a connection is one of those that the broker shares."""
        return connection.engine is self._database.engine

    async def call(
        self, function: str, *arguments: object, columns: str = "*", check: bool = False
    ) -> Any:
        """Return the rows of one of the broker's SQL functions; see `fetch`."""
        placeholders = ", ".join(f"${index + 1}" for index in range(len(arguments)))
        statement = f"SELECT {columns} FROM @{function}({placeholders})"  # noqa: S608
        return await self.fetch(statement, *arguments, reuse=True, check=check)

    async def fetch(
        self, statement: str, *arguments: object, reuse: bool = False, check: bool = False
    ) -> Any:
        """Return a statement's rows. ``@`` stands for the prefix of the broker's SQL objects.

        Args:
            statement: the SQL.
            arguments: its parameters.
            reuse: keep the plan, which must then not depend on the size of a table.
            check: it is quick and idempotent, so in a periodic job it can be sent with others.
        """
        statement = statement.replace("@", f"{self.schema}.tidegate_broker_")
        combine = is_periodic.get()
        if check and (combine or self._prefers_listener):
            rows = await self._database.listener.fetch(statement, arguments, combine=combine)
            if rows is not None:
                self._database.responded_at = monotonic()
                return rows
        try:
            async with asyncio.timeout(self.timeout):
                await self._free.acquire()
        except TimeoutError as error:
            raise self.translate(error, sent=False) from error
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
        rows = call.result()
        self._database.responded_at = monotonic()
        return rows

    async def aclose(self) -> None:
        """Fail all calls."""
        self._closed = True
        if calls := [call for call in self._calls if call.cancel()]:
            await asyncio.wait(calls)

    def _finish(self, call: asyncio.Task[Any]) -> None:
        self._calls.discard(call)
        self._free.release()
        if not call.cancelled():
            call.exception()  # its caller may be gone

    @property
    def _is_unreachable(self) -> bool:
        # A response in any pool can make the node ready, so it must then accept publishes too.
        if self._database.responded_at > self._timed_out_at:
            return False
        return monotonic() < self._timed_out_at + _FAIL_FAST_SECONDS

    async def _run(self, statement: str, arguments: tuple[object, ...], *, reuse: bool) -> Any:
        if self._is_unreachable:  # or each chunk of a batch would wait for the timeout
            raise self.translate(TimeoutError(), sent=False)
        sent = False
        is_admitted = False
        admission = self._database.limit_reads() if self._reads else nullcontext()
        try:
            async with asyncio.timeout(self.timeout), admission:
                is_admitted = True
                async with self._database.session() as session:
                    sent = True
                    return await session.fetch(statement, arguments, reuse=reuse)
        except Exception as error:
            if isinstance(error, TimeoutError) and is_admitted and not sent:
                self._timed_out_at = monotonic()
            raise self.translate(error, sent=sent) from error

    def translate(self, error: Exception, *, sent: bool) -> BrokerUnavailable:
        """Describe a failure. ``sent`` says whether the statement may have reached the server."""
        missing = getattr(error, "sqlstate", None) in {"3F000", "42883"}  # schema, function
        cause = self._database.missing_tables() if missing else self._database.translate(error)
        failure = BrokerUnavailable(str(cause))
        if not sent or getattr(error, "severity_en", None) == "ERROR":
            failure.add_note(_NOT_EXECUTED)
        return failure
