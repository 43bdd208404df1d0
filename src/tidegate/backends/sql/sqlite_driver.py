"""An aiosqlite connection that logs nothing.

aiosqlite logs two DEBUG lines per call, so a relay that polls would fill the application's log. Its
logger belongs to the application, which may use aiosqlite itself.
"""

from __future__ import annotations

import asyncio
import sqlite3
import threading
from contextlib import suppress
from functools import cache, partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Final, Self

import aiosqlite

from tidegate.backends.sql.sqlite_library import translate_error
from tidegate.errors import ConfigError

if TYPE_CHECKING:
    from collections.abc import Callable


_PRIVATE_NAMES: Final = ("_connection", "_connector", "_execute", "_running", "_tx")


@cache
def check_aiosqlite() -> None:
    """Raise `ConfigError` if `QuietConnection` would fail or hang with this aiosqlite."""
    unopened = aiosqlite.Connection(partial(sqlite3.connect, ":memory:"), iter_chunk_size=64)
    missing = [name for name in _PRIVATE_NAMES if not hasattr(unopened, name)]
    if missing:
        raise ConfigError(
            f"aiosqlite {aiosqlite.__version__} no longer has {', '.join(missing)}, which Tidegate "
            "needs to open SQLite databases. Upgrade Tidegate, or use an earlier aiosqlite."
        )


class QuietConnection(aiosqlite.Connection):
    """Replaces the worker thread, which does the logging."""

    def __init__(self, connector: Callable[[], sqlite3.Connection]) -> None:
        super().__init__(connector, iter_chunk_size=64)
        self._tx: Any = SimpleQueue()  # of futures and functions; SQLAlchemy also adds to it

    @classmethod
    async def open(cls, *args: Any, **options: Any) -> Self:
        """Connect with the arguments of `sqlite3.connect`."""
        self = cls(partial(sqlite3.connect, *args, **options))
        threading.Thread(target=self._work, name="tidegate sqlite connection", daemon=True).start()
        try:
            await self._submit(self._open)
        except BaseException:
            self.stop()
            raise
        return self

    async def close(self) -> None:
        """Finish the queued calls, and close the connection."""
        if self._running:
            closed = self._submit(self._close)
            self.stop()
            await closed

    def stop(self) -> None:
        """Like `close`, without waiting."""
        self._running = False
        self._tx.put(None)

    async def _execute(self, fn: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not self._running:
            raise ValueError("Connection closed")  # SQLAlchemy recognizes this text
        return await self._submit(partial(fn, *args, **kwargs))

    def _submit(self, function: Callable[[], Any]) -> asyncio.Future[Any]:
        future = asyncio.get_running_loop().create_future()
        self._tx.put((future, function))
        return future

    def _open(self) -> None:
        self._connection = self._connector()

    def _close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            connection.close()

    def _work(self) -> None:
        for future, function in iter(self._tx.get, None):
            try:
                finish = partial(future.set_result, function())
            except Exception as error:  # noqa: BLE001 - raised in the caller
                finish = partial(future.set_exception, translate_error(error))
            with suppress(RuntimeError):  # the loop has closed
                future.get_loop().call_soon_threadsafe(_finish_unless_cancelled, future, finish)
        self._close()


def _finish_unless_cancelled(future: asyncio.Future[Any], finish: Callable[[], None]) -> None:
    if not future.done():
        finish()
