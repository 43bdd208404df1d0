"""Hands the frames of one subscription to its handler: a few at a time, each key in order.

An event that failed waits for its next attempt, and holds back only its own key. There is a task
only while there is work.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from itertools import chain, count
from typing import TYPE_CHECKING, Final

from tidegate.errors import ShutdownTimeout

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from tidegate.events.retry import Retry
    from tidegate.events.transports.base import Deliver, Frame

__all__ = ["Dispatcher", "Undone", "finish", "settle"]

Undone = Callable[[BaseException, "Frame", int], None]
"""Is told of a frame that will not be handled, why, and how often that was tried."""

_BURST: Final = 64
"""After so many events in a row a worker lets others have the event loop."""

_GRACE: Final = 0.05
"""Seconds that cancelled handlers have to end."""


class Dispatcher:
    """The frames that wait for one handler, and the tasks that call it.

    Frames of one key are handled one after another, in the order in which they came; frames
    without a key begin in that order. Each call has a copy of the context in which this was made.
    Not thread-safe.

    Attributes:
        name: of the handler, for people.
        size: how many frames have come and are not done: waiting, being handled, or to be tried
            again.

    Args:
        name: likewise.
        deliver: the handler. Whatever it raises is a failure, and no reason to stop.
        concurrency: how many calls of it there are at once.
        retry: what happens to a frame that failed.
        undone: is told of each frame that is given up.
    """

    __slots__ = (
        "_alone",
        "_concurrency",
        "_context",
        "_cut",
        "_deadline",
        "_deliver",
        "_due",
        "_held",
        "_later",
        "_news",
        "_queue",
        "_retry",
        "_running",
        "_serial",
        "_undone",
        "name",
        "size",
    )

    def __init__(
        self, name: str, deliver: Deliver, *, concurrency: int, retry: Retry, undone: Undone
    ) -> None:
        self.name = name
        self.size = 0
        self._deliver = deliver
        self._concurrency = concurrency
        # Whether no two calls can run at once, so that there is no key to look after.
        self._alone = concurrency == 1
        self._retry = retry
        self._undone = undone
        self._context = copy_context()
        self._queue: deque[Frame] = deque()
        # What comes before the queue: its turn has come already.
        self._due: deque[tuple[Frame, int]] = deque()
        # By key, what waits for an event of the key that is being handled or will be tried again.
        # With one worker the former needs no entry.
        self._held: dict[str, deque[Frame]] = {}
        self._later: dict[int, tuple[asyncio.TimerHandle, Frame, int, BaseException]] = {}
        self._serial = count()
        self._running: dict[asyncio.Task[None], tuple[Frame, int] | None] = {}
        self._news: asyncio.Future[None] | None = None
        # Until when, by the loop's clock, another attempt makes sense.
        self._deadline = float("inf")
        self._cut: ShutdownTimeout | None = None

    @property
    def closed(self) -> bool:
        """Whether it takes no more frames."""
        return self._deadline == float("-inf")

    @property
    def is_here(self) -> bool:
        """Whether it is its own handler that asks."""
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
        """Take a frame, to be handled after those that are here."""
        self.size += 1
        self._queue.append(frame)
        if len(self._running) < self._concurrency:
            self._employ()

    def hold(self, frame: Frame) -> None:
        """Begin none of this frame's key until `release`: it is handled elsewhere, and counts here.

        There must be no other of the key here.
        """
        self.size += 1
        if frame.envelope.key is not None:
            self._held[frame.envelope.key] = deque()

    def release(self, frame: Frame) -> None:
        """End a `hold`."""
        self._free(frame)
        self._done()
        if self._due:
            self._employ()

    @contextlib.contextmanager
    def lent(self) -> Iterator[None]:
        """Have one more call at once, as long as one of them only waits for something."""
        self._alone = False
        for job in self._running.values():
            if job is not None and job[0].envelope.key is not None:
                self._held.setdefault(job[0].envelope.key, deque())
        self._concurrency += 1
        if (self._queue or self._due) and self._cut is None:
            self._employ()
        try:
            yield
        finally:
            self._concurrency -= 1

    def drop_oldest(self) -> tuple[Frame, int] | None:
        """Let go of the frame that waits longest, and say how often it was tried.

        Returns ``None`` if none waits: all are being handled.
        """
        dropped: tuple[Frame, int] | None = None
        # What was taken from the queue came before all that is in it, and a lane is behind its key.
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
        """Wait until a frame is done, or all are given up."""
        if self._news is None:
            self._news = asyncio.get_running_loop().create_future()
        # Shared by all who wait: one that is cancelled leaves it to the others.
        await asyncio.shield(self._news)

    def finish_by(self, deadline: float) -> None:
        """Give up now what could be tried again only after ``deadline``, by the loop's clock."""
        self._deadline = min(self._deadline, deadline)
        for serial, (handle, frame, attempt, error) in list(self._later.items()):
            if handle.when() > deadline:
                handle.cancel()
                del self._later[serial]
                self._free(frame)
                self._employ()
                self._done()
                self._undone(error, frame, attempt)

    def close(self, reason: BaseException) -> None:
        """Begin no further call, and give up all frames that wait. Calls that run go on."""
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
            self._undone(error, frame, attempt)

    async def cut(self, timeout: float) -> bool:  # noqa: ASYNC109 - it ends in good order
        """End now: cancel calls that run, and give up what is left.

        Args:
            timeout: how long there was to end in good order.

        Returns:
            Whether a call was still running.
        """
        self._cut = reason = ShutdownTimeout(timeout, [self.name])
        self.close(reason)
        late = any(self._running.values())
        tasks = list(self._running)
        if tasks:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_GRACE)
        for task in tasks:
            # If it runs on, it ignores its cancellation, and nobody waits for what comes of it.
            job = self._running.pop(task, None)
            if job is not None:
                self._done()
                self._undone(reason, *job)
        return late

    def _employ(self) -> None:
        """Have one more worker, if there may be one."""
        if len(self._running) < self._concurrency:
            loop, context = asyncio.get_running_loop(), self._context.copy()
            # Not by the loop's factory of tasks: an eager one would have it begin right here.
            task = asyncio.Task(self._work(), loop=loop, name=self.name, context=context)
            self._running[task] = None
            task.add_done_callback(self._left)

    def _left(self, task: asyncio.Task[None]) -> None:
        """Replace a worker that was cancelled before it began."""
        if task in self._running and self._cut is None:
            del self._running[task]
            if self._queue or self._due:
                self._employ()

    async def _work(self) -> None:
        task = asyncio.current_task()
        assert task is not None  # noqa: S101 - for the type checker
        try:
            while await self._handle_some(task):
                await self._breathe(task)
        finally:
            self._running.pop(task, None)
            if (self._queue or self._due) and self._cut is None:
                with contextlib.suppress(RuntimeError):  # the event loop has ended before
                    self._employ()

    async def _handle_some(self, task: asyncio.Task[None]) -> bool:
        """Handle frames in a row, and say whether there may be more for this worker."""
        deliver, running, context = self._deliver, self._running, self._context
        for _ in range(_BURST):
            job = self._next()
            if job is None:
                return False
            running[task] = job
            frame, attempt = job
            try:
                await deliver(frame, attempt)
            except asyncio.CancelledError as cancelled:
                if self._cut is not None:
                    self._settle(task, self._cut)
                    raise
                self._settle(task, cancelled)
            except (KeyboardInterrupt, SystemExit, GeneratorExit) as end:
                with contextlib.suppress(RuntimeError):  # the event loop has ended before
                    self._settle(task, end)
                raise
            except BaseException as error:  # noqa: BLE001 - whatever it is, the next one comes
                self._settle(task, error)
            else:
                if self._held or self._cut is not None:
                    self._settle(task, None)
                else:
                    self._done()
            try:
                if copy_context() != context:
                    return False  # the handler set variables: the next one is not to see them
            except Exception:  # noqa: BLE001 - such as those of arrays, which cannot be compared
                return False
            if task.cancelling():
                break
        running[task] = None
        return True

    async def _breathe(self, task: asyncio.Task[None]) -> None:
        """Let others have the event loop."""
        if task.cancelling():
            # By its handler, or by who ends the program: `_work` has another one take its place.
            raise asyncio.CancelledError
        await asyncio.sleep(0)

    def _next(self) -> tuple[Frame, int] | None:
        """What is to be handled now, and the how many-th time that is."""
        if self._due:
            return self._due.popleft()
        if self._alone and not self._held:
            # There is nobody whose key could be the same.
            return (self._queue.popleft(), 1) if self._queue else None
        if len(self._running) > self._concurrency:
            return None  # it came in the place of one that only waited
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
        """Do with a frame what follows from its call."""
        job = self._running.get(task)
        if job is None:
            return  # it was given up meanwhile
        self._running[task] = None
        frame, attempt = job
        if error is not None:
            loop = asyncio.get_running_loop()
            try:
                delay = self._retry.delay(error, attempt, random.random())  # noqa: S311
            except Exception as problem:  # noqa: BLE001 - a Retry may be a class of the user's
                delay, error = None, problem
            if delay is not None and loop.time() + delay <= self._deadline:
                if frame.envelope.key is not None:
                    self._held.setdefault(frame.envelope.key, deque())
                serial = next(self._serial)
                handle = loop.call_later(delay, self._again, serial)
                self._later[serial] = handle, frame, attempt, error
                return
        if self._held:
            self._free(frame)
        self._done()
        if error is not None:
            self._undone(error, frame, attempt)

    def _again(self, serial: int) -> None:
        _, frame, attempt, _ = self._later.pop(serial)
        self._due.append((frame, attempt + 1))
        self._employ()

    def _free(self, frame: Frame) -> None:
        """A frame is done, so that the next one of its key may begin."""
        key = frame.envelope.key
        if key is not None:
            lane = self._held.get(key)
            if lane:
                self._due.append((lane.popleft(), 1))
            elif lane is not None:
                del self._held[key]

    def _done(self) -> None:
        self.size -= 1
        if self._news is not None:
            self._news.set_result(None)
            self._news = None


async def settle(dispatchers: Sequence[Dispatcher], timeout: float) -> None:  # noqa: ASYNC109
    """Let dispatchers do their work, for ``timeout`` seconds at the most. They go on after that."""
    deadline = asyncio.get_running_loop().time() + timeout
    for one in dispatchers:
        one.finish_by(deadline)
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout_at(deadline):
            # What one gives up may be work for another.
            while busy := [one for one in dispatchers if one.size]:
                await busy[0].change()


async def finish(dispatchers: Sequence[Dispatcher], timeout: float) -> None:  # noqa: ASYNC109
    """Let dispatchers do their work, and end them after ``timeout`` seconds at the latest.

    Raises:
        ShutdownTimeout: calls were still running, and were cancelled.
    """
    late: list[bool] = []
    try:
        await settle(dispatchers, timeout)
    finally:
        late = await asyncio.gather(*(one.cut(timeout) for one in dispatchers))
    names = [one.name for one, was_late in zip(dispatchers, late, strict=True) if was_late]
    if names:
        raise ShutdownTimeout(timeout, names)
