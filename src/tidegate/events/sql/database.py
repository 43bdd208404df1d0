"""A database that keeps Tidegate's own SQLite work off the application's event loop.

A synchronous write in a coroutine blocks the loop until SQLite's lock is free. If the relay held
the lock and needed that loop to commit, the write would fail with "database is locked".
"""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final, cast

from tidegate._internal.loop_signals import create_background_loop
from tidegate.backends.sql.database import TIMEOUT, Database
from tidegate.backends.sql.sqlite_file import request_read_only

_CANCEL_DELAY: Final = 1.0


class BackgroundDatabase(Database):
    """The database of a bus's outbox or inbox. Use its connections only inside `run`."""

    migration_advice = (
        "Create them with `tidegate db upgrade --url URL`. If you use only an EventBus, add "
        "--no-broker, or call `await bus.create_tables()`. If Alembic manages them, run your "
        "migrations instead."
    )
    _loop: asyncio.AbstractEventLoop | None = None

    async def run[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Await ``work``; for SQLite, on an event loop in another thread."""
        if self.dialect != "sqlite":
            return await work
        if self._loop is None:
            self._loop = create_background_loop()
            name = "tidegate sqlite"
            threading.Thread(target=_run_loop, args=[self._loop], name=name, daemon=True).start()
        running = asyncio.wrap_future(asyncio.run_coroutine_threadsafe(work, self._loop))
        try:
            await asyncio.wait([running])
        except asyncio.CancelledError:
            await _finish_or_cancel(running)
            raise
        return running.result()

    async def close(self) -> None:
        """Close the pool and stop the thread."""
        loop = self._loop
        self._loop = None
        if loop is None:
            await super().close()
            return
        engine = self._engine
        self._engine = None

        async def dispose() -> None:
            if unfinished := asyncio.all_tasks() - {asyncio.current_task()}:
                await asyncio.wait(unfinished, timeout=TIMEOUT)
            if engine is not None:
                await engine.dispose()

        done = asyncio.run_coroutine_threadsafe(dispose(), loop)
        done.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
        await asyncio.shield(asyncio.wrap_future(done))


def unit_of_work[MethodT: Callable[..., Coroutine[Any, Any, Any]]](method: MethodT) -> MethodT:
    """Run a method through `BackgroundDatabase.run` of its object's ``_database``."""

    @functools.wraps(method)
    async def run(self: Any, *args: Any, **options: Any) -> Any:
        return await self._database.run(method(self, *args, **options))

    return cast("MethodT", run)


def read_only_work[MethodT: Callable[..., Coroutine[Any, Any, Any]]](method: MethodT) -> MethodT:
    """Like `unit_of_work`, for a method that must not recover or change a SQLite file."""

    @functools.wraps(method)
    async def run(self: Any, *args: Any, **options: Any) -> Any:
        with request_read_only():
            return await self._database.run(method(self, *args, **options))

    return cast("MethodT", run)


async def _finish_or_cancel(running: asyncio.Future[Any]) -> None:
    """Give work a moment to finish, despite further cancellations, and discard its result.

    An interrupted statement can keep SQLite's lock, and an interrupted login its thread.
    """
    timer = asyncio.get_running_loop().call_later(_CANCEL_DELAY, running.cancel)
    while not running.done():
        with suppress(asyncio.CancelledError):
            await asyncio.wait([running])
    timer.cancel()
    if not running.cancelled():
        running.exception()


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    try:
        loop.run_forever()
    finally:
        loop.close()
