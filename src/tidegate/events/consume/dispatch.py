"""Delivers one subscription's frames with limited concurrency and per-key order.

An event waiting for a retry delays only its own key. Tasks exist only while there is work.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from itertools import chain, count
from typing import TYPE_CHECKING, Final

from tidegate.errors import ShutdownTimeout

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tidegate.events.consume.retry import Retry
    from tidegate.events.transports.base import Deliver, Frame, OnRetry


OnDispatchFailure = Callable[[BaseException, "Frame", int], None]
"""Called with the error, the frame and the attempt count when a frame will not be handled."""

_LOG: Final = logging.getLogger("tidegate.events")

_BURST: Final = 64
"""A worker yields to the event loop after this many consecutive events."""

_GRACE: Final = 0.05
"""Seconds to wait for cancelled handlers."""


class Dispatcher:
    """The queue and worker tasks of one handler. Not thread-safe.

    Frames with the same key are handled one at a time in arrival order. Frames without a key start
    in arrival order. Each call runs in a copy of the constructor's context.

    Attributes:
        size: the number of frames that are queued, running or waiting for a retry, and those of
            `hold` and `count_until`. A shutdown waits for all of them.

    Args:
        name: the handler's display name.
        deliver: the handler. An exception fails the frame but does not stop the dispatcher.
        concurrency: the maximum number of concurrent calls. Calls for one key never overlap.
        retry: the retry policy.
        on_failure: called for each frame that will not be handled.
        on_retry: called for each retry that is scheduled.
    """

    __slots__ = (
        "_aborted",
        "_alone",
        "_changed",
        "_concurrency",
        "_context",
        "_deadline",
        "_deliver",
        "_due",
        "_held",
        "_later",
        "_on_failure",
        "_on_retry",
        "_queue",
        "_retry",
        "_running",
        "_serial",
        "name",
        "size",
    )

    def __init__(
        self,
        name: str,
        deliver: Deliver,
        *,
        concurrency: int,
        retry: Retry,
        on_failure: OnDispatchFailure,
        on_retry: OnRetry = lambda *_: None,
    ) -> None:
        self.name = name
        self.size = 0
        self._deliver = deliver
        self._concurrency = concurrency
        # True if calls cannot overlap, so running keys need no tracking.
        self._alone = concurrency == 1
        self._retry = retry
        self._on_failure = on_failure
        self._on_retry = on_retry
        self._context = copy_context()
        self._queue: deque[Frame] = deque()
        # Due retries and unblocked frames. They run before the queue.
        self._due: deque[tuple[Frame, int]] = deque()
        # By key, frames blocked behind a running or retrying frame. With one worker, a running
        # frame needs no entry.
        self._held: dict[str, deque[Frame]] = {}
        # Frames that wait for a retry: the timer, the frame, the failed attempt and its error.
        self._later: dict[int, tuple[asyncio.TimerHandle, Frame, int, BaseException]] = {}
        self._serial = count()
        # The workers, each with the frame and attempt that it is handling, if any.
        self._running: dict[asyncio.Task[None], tuple[Frame, int] | None] = {}
        self._changed: asyncio.Future[None] | None = None  # exists while `change` waits
        # No retry is scheduled after this loop time. `close` sets it to minus infinity.
        self._deadline = float("inf")
        self._aborted: ShutdownTimeout | None = None

    @property
    def closed(self) -> bool:
        """Whether the dispatcher has stopped accepting frames."""
        return self._deadline == float("-inf")

    @property
    def is_here(self) -> bool:
        """Whether the current task is one of this dispatcher's workers."""
        return asyncio.current_task() in self._running

    @property
    def runnable(self) -> int:
        """How many frames wait for a worker rather than for their key or a retry."""
        return len(self._queue) + len(self._due)

    def upcoming(self) -> list[Frame]:
        """Return the waiting frames, except those of keys that wait for a retry."""
        delayed = {frame.envelope.key for _, frame, _, _ in self._later.values()} - {None}
        frames = chain((frame for frame, _ in self._due), self._queue, *self._held.values())
        return [frame for frame in frames if frame.envelope.key not in delayed]

    def put(self, frame: Frame) -> None:
        """Append a frame to the queue."""
        self.size += 1
        self._queue.append(frame)
        if len(self._running) < self._concurrency:
            self._spawn_worker()

    def hold(self, frame: Frame) -> None:
        """Count a frame that is handled elsewhere, and block its key until `release`.

        The dispatcher must hold no other frame with that key.
        """
        self.size += 1
        if frame.envelope.key is not None:
            self._held[frame.envelope.key] = deque()

    def release(self, frame: Frame) -> None:
        """End a `hold`."""
        self._free(frame)
        self._done()
        if self._due:
            self._spawn_worker()

    def count_until(self, stored: asyncio.Future[None]) -> None:
        """Count a handled frame until its outcome is stored. It blocks no call and no key."""
        self.size += 1
        stored.add_done_callback(lambda _: self._done())

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Raise the concurrency by one while a call is only waiting."""
        # Calls can overlap from now on, so the running frames must block their keys.
        self._alone = False
        for job in self._running.values():
            if job is not None and job[0].envelope.key is not None:
                self._held.setdefault(job[0].envelope.key, deque())
        self._concurrency += 1
        if (self._queue or self._due) and self._aborted is None:
            self._spawn_worker()
        try:
            yield
        finally:
            self._concurrency -= 1

    def drop_oldest(self) -> tuple[Frame, int] | None:
        """Remove the oldest waiting frame and return it with its attempt count.

        Returns ``None`` if all frames are being handled.
        """
        dropped: tuple[Frame, int] | None = None
        # Oldest first: retries and due frames, the frames blocked behind them, then the queue.
        if self._later:
            handle, frame, attempt, _ = self._later.pop(next(iter(self._later)))
            handle.cancel()
            dropped = frame, attempt
            self._free(frame)
        elif self._due:
            frame, attempt = self._due.popleft()
            dropped = frame, attempt - 1
            self._free(frame)
        elif lane := next(filter(None, self._held.values()), None):
            dropped = lane.popleft(), 0
        elif self._queue:
            dropped = self._queue.popleft(), 0
        if dropped is not None:
            self._done()
        return dropped

    async def change(self) -> None:
        """Wait until a frame completes or is discarded."""
        if self._changed is None:
            self._changed = asyncio.get_running_loop().create_future()
        # Waiters share the future, so one waiter's cancellation must not cancel it.
        await asyncio.shield(self._changed)

    def finish_by(self, deadline: float) -> None:
        """Fail the frames whose next retry is after ``deadline`` (loop time)."""
        self._deadline = min(self._deadline, deadline)
        for serial, (handle, frame, attempt, error) in list(self._later.items()):
            if handle.when() > deadline:
                handle.cancel()
                del self._later[serial]
                self._free(frame)
                self._spawn_worker()
                self._done()
                self._on_failure(error, frame, attempt)

    def close(self, reason: BaseException) -> None:
        """Fail all waiting frames and start no more calls. Running calls continue."""
        self._deadline = float("-inf")
        waiting = [(reason, frame, 0) for frame in self._queue]
        waiting += [(reason, frame, attempt - 1) for frame, attempt in self._due]
        waiting += [(reason, frame, 0) for lane in self._held.values() for frame in lane]
        for handle, frame, attempt, error in self._later.values():
            handle.cancel()
            waiting.append((error, frame, attempt))
        for held in (self._queue, self._due, self._held, self._later):
            held.clear()
        for error, frame, attempt in waiting:
            self._done()
            self._on_failure(error, frame, attempt)

    async def abort(self, timeout: float) -> bool:  # noqa: ASYNC109 - a grace period
        """Cancel running calls and fail all frames. Return whether a call was running.

        ``timeout`` is the expired grace period, for the error message.
        """
        self._aborted = reason = ShutdownTimeout(timeout, [self.name])
        self.close(reason)
        late = any(self._running.values())
        tasks = list(self._running)
        if tasks:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_GRACE)
        for task in tasks:
            # A task that still runs has ignored cancellation and is abandoned.
            job = self._running.pop(task, None)
            if job is not None:
                self._done()
                self._on_failure(reason, *job)
        return late

    def _spawn_worker(self) -> None:
        """Start a worker if the concurrency limit allows."""
        if len(self._running) < self._concurrency:
            loop = asyncio.get_running_loop()
            context = self._context.copy()
            # Bypass the loop's task factory: an eager one would run the worker right here.
            task = asyncio.Task(self._work(), loop=loop, name=self.name, context=context)
            self._running[task] = None
            task.add_done_callback(self._left)

    def _left(self, task: asyncio.Task[None]) -> None:
        """Replace a worker that was cancelled before it began."""
        # The event loop has already raised these two. asyncio would log them again much later.
        error = None if task.cancelled() else task.exception()
        if error is not None and not isinstance(error, SystemExit | KeyboardInterrupt):
            _LOG.error("A dispatcher's worker failed.", exc_info=error)
        if task in self._running and self._aborted is None:
            del self._running[task]
            if self._queue or self._due:
                self._spawn_worker()

    async def _work(self) -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - for the type checker
        try:
            while await self._handle_some(task):
                await self._yield_to_loop(task)
        finally:
            self._running.pop(task, None)
            if (self._queue or self._due) and self._aborted is None:
                with contextlib.suppress(RuntimeError):  # the event loop is closed
                    self._spawn_worker()

    async def _handle_some(self, task: asyncio.Task[None]) -> bool:
        """Handle a burst of frames. Return whether this worker should continue."""
        deliver = self._deliver
        running = self._running
        context = self._context
        for _ in range(_BURST):
            job = self._next()
            if job is None:
                return False
            running[task] = job
            frame, attempt = job
            try:
                await deliver(frame, attempt)
            except asyncio.CancelledError as cancelled:
                if self._aborted is not None:
                    self._settle(task, self._aborted)
                    raise
                self._settle(task, cancelled)
            except (KeyboardInterrupt, SystemExit, GeneratorExit) as end:
                with contextlib.suppress(RuntimeError):  # the event loop is closed
                    self._settle(task, end)
                raise
            except BaseException as error:  # noqa: BLE001 - continue with the next frame
                self._settle(task, error)
            else:
                if self._held or self._aborted is not None:
                    self._settle(task, None)
                else:
                    self._done()
            try:
                if copy_context() != context:
                    return False  # do not leak the handler's context variables to the next call
            except Exception:  # noqa: BLE001 - values such as arrays cannot be compared
                return False
            if task.cancelling():
                break
        running[task] = None
        return True

    async def _yield_to_loop(self, task: asyncio.Task[None]) -> None:
        """Yield to the event loop."""
        if task.cancelling():
            # Cancelled by its handler or at program exit. `_work` starts a replacement.
            raise asyncio.CancelledError
        await asyncio.sleep(0)

    def _next(self) -> tuple[Frame, int] | None:
        """Return the next runnable frame and its attempt number."""
        if self._due:
            return self._due.popleft()
        if self._alone and not self._held:
            # No key conflict is possible.
            return (self._queue.popleft(), 1) if self._queue else None
        if len(self._running) > self._concurrency:
            return None  # retire the extra worker that `lent` added
        while self._queue:
            frame = self._queue.popleft()
            key = frame.envelope.key
            if key is not None:
                lane = self._held.get(key)
                if lane is not None:
                    lane.append(frame)
                    continue
                if not self._alone:
                    self._held[key] = deque()
            return frame, 1
        return None

    def _settle(self, task: asyncio.Task[None], error: BaseException | None) -> None:
        """Complete a worker's frame, schedule its retry, or report its failure."""
        job = self._running.get(task)
        if job is None:
            return  # already reported as failed
        self._running[task] = None
        frame, attempt = job
        if error is not None:
            loop = asyncio.get_running_loop()
            try:
                delay = self._retry.delay(error, attempt, random.random())  # noqa: S311
            except Exception as problem:  # noqa: BLE001 - Retry may be subclassed
                delay = None
                error = problem
            if delay is not None and loop.time() + delay <= self._deadline:
                if frame.envelope.key is not None:
                    self._held.setdefault(frame.envelope.key, deque())
                serial = next(self._serial)
                handle = loop.call_later(delay, self._again, serial)
                self._later[serial] = handle, frame, attempt, error
                self._on_retry(error, frame, attempt, delay)
                return
        if self._held:
            self._free(frame)
        self._done()
        if error is not None:
            self._on_failure(error, frame, attempt)

    def _again(self, serial: int) -> None:
        _, frame, attempt, _ = self._later.pop(serial)
        self._due.append((frame, attempt + 1))
        self._spawn_worker()

    def _free(self, frame: Frame) -> None:
        """Unblock the next frame with this frame's key."""
        key = frame.envelope.key
        if key is not None:
            lane = self._held.get(key)
            if lane:
                self._due.append((lane.popleft(), 1))
            elif lane is not None:
                del self._held[key]

    def _done(self) -> None:
        self.size -= 1
        if self._changed is not None:
            self._changed.set_result(None)
            self._changed = None


async def settle(dispatchers: Sequence[Dispatcher], timeout: float) -> None:  # noqa: ASYNC109
    """Wait up to ``timeout`` seconds for dispatchers to drain, without stopping them."""
    deadline = asyncio.get_running_loop().time() + timeout
    for dispatcher in dispatchers:
        dispatcher.finish_by(deadline)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(deadline):
            # A dead letter from one dispatcher may be work for another.
            while busy := [dispatcher for dispatcher in dispatchers if dispatcher.size]:
                await busy[0].change()


async def finish(dispatchers: Sequence[Dispatcher], timeout: float) -> None:  # noqa: ASYNC109
    """Drain dispatchers, and abort them after ``timeout`` seconds.

    Raises:
        ShutdownTimeout: calls were still running, and were cancelled.
    """
    late: list[bool] = []
    try:
        await settle(dispatchers, timeout)
    finally:
        late = await asyncio.gather(*(dispatcher.abort(timeout) for dispatcher in dispatchers))
    names = [
        dispatcher.name for dispatcher, was_late in zip(dispatchers, late, strict=True) if was_late
    ]
    if names:
        raise ShutdownTimeout(timeout, names)
