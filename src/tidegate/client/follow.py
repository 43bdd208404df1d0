"""Loops that feed a stream into a view and reload its state on a resync."""

from __future__ import annotations

import asyncio
import inspect
import random as random_module
import threading
from typing import TYPE_CHECKING, Final, Self

from tidegate.client.http import describe_error
from tidegate.client.reconnect import backoff
from tidegate.client.state import Applied
from tidegate.client.stream import connect
from tidegate.client.stream_sync import connect_sync
from tidegate.errors import ConcurrentConsumers, LoadFailed

if TYPE_CHECKING:
    from collections.abc import Callable
    from types import TracebackType

    from tidegate.client.cursor import Cursor
    from tidegate.client.events import StreamEvent
    from tidegate.client.stream import ClientStream
    from tidegate.client.stream_sync import SyncClientStream
    from tidegate.client.stream_view import StreamView


LOAD_ATTEMPTS: Final = 5
"""Limit on consecutive loads that fail, or from which the stream cannot resume."""

LOAD_TIMEOUT: Final = 60.0
"""Time limit for one load, in seconds."""


class LoadBackoff:
    """Backoff and attempt limit for loading a view's state."""

    def __init__(
        self, attempts: int = LOAD_ATTEMPTS, random: Callable[[], float] = random_module.random
    ) -> None:
        self._attempts = attempts
        self._random = random
        self._failures = 0
        self._stale_loads = 0

    def before(self) -> float:
        """Return how long to wait before a load, in seconds.

        Raises:
            LoadFailed: the stream could not resume from any of the recent states.
        """
        if self._stale_loads >= self._attempts:
            raise LoadFailed(
                f"the stream could not resume from {self._stale_loads} states loaded in a row; "
                "check that load returns a recent state"
            )
        return backoff(self._stale_loads - 1, self._random) if self._stale_loads else 0.0

    def failed(self, error: Exception) -> float:
        """Return how long to wait after a load failed, in seconds.

        Raises:
            LoadFailed: no attempts remain, or `error` is itself a `LoadFailed`.
        """
        if isinstance(error, LoadFailed):
            raise error
        self._failures += 1
        if self._failures >= self._attempts:
            raise LoadFailed(
                f"the state could not be loaded in {self._failures} attempts: "
                f"{describe_error(error)}"
            ) from error
        return backoff(self._failures - 1, self._random)

    def succeeded(self, *, more: bool = False) -> None:
        """Record a successful load. `more` means that another channel must load before resuming."""
        self._failures = 0
        self._stale_loads += not more

    def linked(self) -> None:
        """Record that the stream resumed from the loaded state."""
        self._stale_loads = 0


class Following[S]:
    """Async iterator and context manager over the states of a view.

    It starts at the view's cursor, or else at the stream's, or else with a load. Every load yields
    a state, including the first.

    Cancelling ``anext`` is safe: a load restarts and a stream continues. Iteration ends with the
    session. `LoadFailed` and errors from the stream or ``reduce`` propagate. Without
    ``async with``, leaving the loop early leaves the stream open.
    """

    def __init__(
        self,
        view: StreamView[S],
        source: str | ClientStream,
        *,
        patience: LoadBackoff | None = None,
        load_timeout: float = LOAD_TIMEOUT,
    ) -> None:
        self._view = view
        self._stream = connect(source) if isinstance(source, str) else source
        self._owns_stream = not self._stream.entered
        self._backoff = patience or LoadBackoff()
        self._load_timeout = load_timeout
        self._load_first = (
            view.place is None
            and self._stream.cursor is None
            and view.wants_load(self._stream.channels)
        )
        # If set, reopen the stream here before the next read.
        self._reopen_at = view.place
        self._consuming = False

    @property
    def stream(self) -> ClientStream:
        """The underlying stream."""
        return self._stream

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> S:
        if self._consuming:
            raise ConcurrentConsumers
        self._consuming = True
        try:
            return await self._next()
        except Exception:
            await self.aclose()
            raise
        finally:
            self._consuming = False

    async def aclose(self) -> None:
        """Close the stream, unless the caller entered it. Idempotent."""
        if self._owns_stream:
            await self._stream.aclose()

    async def _next(self) -> S:
        view = self._view
        stream = self._stream
        while True:
            if self._load_first or view.awaiting_load:
                await self._load()
                return view.state
            if self._reopen_at is not None:
                await stream.reopen(*_arguments(self._reopen_at))
                self._reopen_at = None
            if not stream.entered:
                await stream.__aenter__()  # closed by aclose(), even without `async with`
            if _apply(view, await anext(stream), self._backoff):
                return view.state

    async def _load(self) -> None:
        await asyncio.sleep(self._backoff.before())
        while True:
            try:
                async with asyncio.timeout(self._load_timeout):
                    answer = self._view.ask()
                    self._view.loaded(await answer if inspect.isawaitable(answer) else answer)
            except Exception as error:  # noqa: BLE001 - the user's load may raise anything
                await asyncio.sleep(self._backoff.failed(error))
            else:
                self._backoff.succeeded(more=self._view.awaiting_load)
                self._load_first, self._reopen_at = False, self._view.reopen_at
                return


class SyncFollowing[S]:
    """Blocking version of `Following`. One thread iterates; any thread may call `close`."""

    def __init__(
        self,
        view: StreamView[S],
        source: str | SyncClientStream,
        *,
        patience: LoadBackoff | None = None,
    ) -> None:
        self._view = view
        self._stream = connect_sync(source) if isinstance(source, str) else source
        self._owns_stream = not self._stream.entered
        self._backoff = patience or LoadBackoff()
        self._load_first = (
            view.place is None
            and self._stream.cursor is None
            and view.wants_load(self._stream.channels)
        )
        # If set, reopen the stream here before the next read.
        self._reopen_at = view.place
        self._closing = threading.Event()

    @property
    def stream(self) -> SyncClientStream:
        """The underlying stream."""
        return self._stream

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> S:
        try:
            return self._next()
        except Exception:
            self.close()
            raise

    def close(self) -> None:
        """Close the stream, unless the caller entered it. Idempotent."""
        self._closing.set()
        if self._owns_stream:
            self._stream.close()

    def _next(self) -> S:
        view = self._view
        stream = self._stream
        while not self._closing.is_set():
            if self._load_first or view.awaiting_load:
                if self._load():
                    return view.state
                break
            if self._reopen_at is not None:
                stream.reopen(*_arguments(self._reopen_at))
                self._reopen_at = None
            if not stream.entered:
                stream.__enter__()
            if _apply(view, next(stream), self._backoff):
                return view.state
        raise StopIteration

    def _load(self) -> bool:
        self._closing.wait(self._backoff.before())
        while not self._closing.is_set():
            try:
                answer = self._view.ask()
                if not inspect.isawaitable(answer):
                    self._view.loaded(answer)
            except Exception as error:  # noqa: BLE001 - the user's load may raise anything
                self._closing.wait(self._backoff.failed(error))
                continue
            if inspect.isawaitable(answer):
                if inspect.iscoroutine(answer):
                    answer.close()
                raise TypeError(
                    "follow_sync() requires load to be a plain function; use follow() for an "
                    "async one"
                )
            self._backoff.succeeded(more=self._view.awaiting_load)
            self._load_first, self._reopen_at = False, self._view.reopen_at
            return True
        return False


def _arguments(cursor: Cursor) -> tuple[str, str | None]:
    """Return the arguments for ``reopen``. Only a bare number takes a separate epoch."""
    return cursor.text, cursor.epoch if cursor.plain else None


def _apply[S](view: StreamView[S], event: StreamEvent, backoff: LoadBackoff) -> bool:
    """Apply an event and return whether the state changed."""
    applied = view.apply(event)
    if applied in {Applied.CHANGED, Applied.CAUGHT_UP}:
        backoff.linked()
    return applied is Applied.CHANGED
