"""Runs: generators and tasks that keep publishing after the request that started them ends."""

from __future__ import annotations

import asyncio
import inspect
import logging
from typing import TYPE_CHECKING, Any, Final, Self

from tidegate.channel import lifecycle
from tidegate.errors import RunCancelled
from tidegate.sessions.lost_writes import Work, current_work, listen
from tidegate.stream.signals import reraise_forced_exit

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Callable

    from tidegate.channel import Channel


_log = logging.getLogger("tidegate.sessions")

_STOP_SECONDS: Final = 5.0

_EVENT_KEYS = frozenset({"type", "data", "meta"})


class Run:
    """Publishes one generator into a session, in a task owned by `Sessions`.

    Waiting for a run is optional. It stops when the generator finishes, the run is cancelled, the
    session ends or `Sessions` exits. The work of `Sessions.start_task` counts as a generator that
    yields nothing.

    Attributes:
        cursor: the position before the run's first event, for a client's ``?lastEventId=``.
        published: number of the generator's items published so far.
        error: the generator's exception, if it failed. `SystemExit` becomes a `RuntimeError`.
        task: the task that drives the generator.
    """

    def __init__(self, session_id: str, channel: Channel, source: AsyncIterator[Any]) -> None:
        self.session_id = session_id
        lifecycle.catch_up(channel)  # events that threads have handed over precede this run
        self.cursor = f"{channel.epoch}-{channel.last_event_id}"
        self.published = 0
        self.error: BaseException | None = None
        self._channel = channel
        self._source = source
        self._started = self._cancelled = False
        self.task = asyncio.get_running_loop().create_task(self._drive(Work()))

    @property
    def done(self) -> bool:
        """Whether the run has finished, failed or been cancelled."""
        return self.task.done()

    def cancel(self) -> None:
        """Cancel the run and close its generator."""
        self._cancelled = True
        if self._started:  # A task cancelled before its first step would not close the source.
            self.task.cancel()

    async def wait(self) -> None:
        """Wait for the run to end. Cancelling the wait does not cancel the run.

        Raises:
            Exception: any error from the generator.
            RunCancelled: the run or something it awaited was cancelled, or its session ended first.
        """
        await asyncio.wait([self.task])
        if isinstance(self.error, asyncio.CancelledError) or self.task.cancelled():
            # CancelledError would wrongly suggest that the caller was cancelled.
            raise RunCancelled(self.session_id) from self.error
        if self.error is not None:
            raise self.error

    async def _drive(self, work: Work) -> None:
        self._started = True
        current_work.set(work)
        try:
            try:
                if self._cancelled:
                    self.task.cancel()
                    await asyncio.sleep(0)
                await self._publish_all()
            finally:
                close = getattr(self._source, "aclose", None)
                if close is not None:
                    await close()
            work.check_committed()
        except asyncio.CancelledError as error:
            if self.task.cancelling():
                raise
            # Something that the generator awaited was cancelled, not this task.
            self._fail(error)
        except KeyboardInterrupt:
            raise
        except BaseException as error:  # noqa: BLE001 - user code may raise anything
            reraise_forced_exit(error)
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        _log.error("a run of session %s failed", self.session_id, exc_info=error)
        self.error = error
        if isinstance(error, SystemExit):  # raised from `wait`, it would stop the event loop
            self.error = RuntimeError("the run's work called sys.exit; raise an exception instead")
            self.error.__cause__ = error
        self._channel.publish("run_failed", {"error": type(error).__name__})

    async def _publish_all(self) -> None:
        async for item in self._source:
            event_type, data, meta = event_of(item)
            self._channel.publish(event_type, data, meta=meta)
            if self._channel.closed:
                # The session has ended, but the generator ignored the cancellation.
                raise asyncio.CancelledError
            self.published += 1
            # Yield to consumers even if the generator never suspends.
            await asyncio.sleep(0)


class RunTasks:
    """Owns the tasks of all runs, and cancels and awaits them on exit."""

    def __init__(self) -> None:
        self._running: set[Run] = set()
        self._open = False

    async def __aenter__(self) -> Self:
        self._open = True
        listen()  # before a request begins the transaction that its work may use
        return self

    async def __aexit__(self, *_: object) -> None:
        self._open = False
        running = list(self._running)
        for run in running:
            run.cancel()
        if running:
            _done, late = await asyncio.wait([run.task for run in running], timeout=_STOP_SECONDS)
            if late:
                _log.warning("%d runs did not stop when they were cancelled", len(late))

    def check_open(self) -> None:
        """Raise `RuntimeError` unless the context manager is active and an event loop runs."""
        if not self._open:
            raise RuntimeError("runs can only be started inside 'async with sessions'")
        try:
            asyncio.get_running_loop()
        except RuntimeError:
            raise RuntimeError(
                "sessions.start or start_task found no running event loop, as in a plain 'def' "
                "route or a thread. Declare the route with 'async def', or publish from the thread "
                "with session.channel.publish_threadsafe."
            ) from None

    def start(self, session_id: str, channel: Channel, source: AsyncIterator[Any]) -> Run:
        """Start a run."""
        run = Run(session_id, channel, source)
        self._running.add(run)
        run.task.add_done_callback(lambda _: self._running.discard(run))
        return run


def check_work(work: object) -> None:
    """Raise `TypeError` unless `Sessions.start_task` can call `work` with a session."""
    if inspect.iscoroutine(work):
        work.close()  # or Python would also warn that it was never awaited
        raise TypeError(
            "start_task needs a function, not a coroutine object, which could hold the session "
            "that is being replaced. Pass work or lambda session: work(session, ...)."
        )
    if inspect.isasyncgen(work) or inspect.isasyncgenfunction(work):
        raise TypeError("start_task cannot await a generator. Use start(name, work(), close=True).")
    if not callable(work):
        raise TypeError(f"start_task needs a function of the session, not {type(work).__name__}")


async def await_work(work: Callable[[], Awaitable[object]]) -> AsyncIterator[None]:
    """Await a task's work as a generator without items, so that a `Run` can drive it."""
    result = work()
    if not inspect.isawaitable(result):
        raise TypeError(
            f"the work of start_task returned {type(result).__name__}, which cannot be awaited. "
            "Use 'async def', or lambda session: asyncio.to_thread(work, session)."
        )
    await result
    return
    yield  # type: ignore[unreachable]  # makes this function a generator


def event_of(item: object) -> tuple[str, Any, Any]:
    """Convert a yielded item to ``(type, data, meta)``.

    A pair starting with a string is ``(type, data)``. A dict with a string ``type`` and no keys
    other than ``type``, ``data`` and ``meta`` supplies those fields. Anything else is the data of a
    ``message`` event.
    """
    if isinstance(item, tuple) and len(item) == 2 and isinstance(item[0], str):
        return item[0], item[1], None
    if (
        isinstance(item, (dict, frozendict))
        and item.keys() <= _EVENT_KEYS
        and isinstance(item.get("type"), str)
    ):
        return item["type"], item.get("data"), item.get("meta")
    return "message", item, None
