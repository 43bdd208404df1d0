"""Background publishing: a bounded queue with limited concurrency and per-key order."""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter, OrderedDict
from typing import TYPE_CHECKING, Final

from tidegate.errors import BackgroundQueueFull, BusStopped
from tidegate.events.consume.dispatch import Dispatcher, finish, settle
from tidegate.events.consume.retry import Retry
from tidegate.events.transports.base import Frame, OnFailure

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable
    from contextlib import AbstractContextManager


_ONCE: Final = Retry(attempts=1)


class _Job(Frame, frozen=True, kw_only=True):
    """A frame with the publisher's context variables."""

    context: contextvars.Context


class Background:
    """Publishes frames in the background, independently of the publisher's task.

    Args:
        publish: publishes one frame, or raises.
        gave_up: called for each frame that could not be published.
        size: the queue capacity.
        workers: the number of concurrent publishes.
        timeout: a frame waiting for queue space fails after this many seconds without any
            successful publish.
    """

    def __init__(
        self,
        publish: Callable[[Frame], Awaitable[object]],
        gave_up: OnFailure,
        *,
        size: int,
        workers: int,
        timeout: float,
    ) -> None:
        self._publish = publish
        self._gave_up = gave_up
        self._size = size
        self._limit = size + workers
        self._timeout = timeout
        # Frames per key that are queued, waiting for space or being published inline.
        self._keys: Counter[str] = Counter()
        # Frames waiting for space, by their publisher's future. If any, the queue counts as full.
        self._line: OrderedDict[asyncio.Future[None], _Job] = OrderedDict()
        self._published_at = float("-inf")
        # The number of inline publishes, which bypass the queue.
        self._direct = 0
        self._dispatcher = Dispatcher(
            "publish in the background",
            self._deliver,
            concurrency=workers,
            retry=_ONCE,
            on_failure=lambda error, frame, _: gave_up(error, frame),
        )

    @property
    def name(self) -> str:
        """The name shown in `ShutdownTimeout`."""
        return self._dispatcher.name

    @property
    def dispatchers(self) -> tuple[Dispatcher]:
        """The dispatcher that runs the publishes."""
        return (self._dispatcher,)

    @property
    def pending(self) -> int:
        """How many events are still to be published."""
        return self._dispatcher.size

    def waiting(self) -> AbstractContextManager[None]:
        """Add a worker while a publish waits for queue space, so it delays only its own key."""
        return self._dispatcher.lent()

    async def add(self, frame: Frame) -> None:
        """Queue a frame, or publish it inline if the queue is full. Failures are reported.

        If earlier frames have the same key, wait for space instead of publishing inline.

        Raises:
            BusStopped: the queue is closed.
        """
        if self._dispatcher.closed:
            raise BusStopped
        key = frame.envelope.key
        # The dispatcher also counts inline publishes, which take no space in the queue.
        if self._dispatcher.size - self._direct < self._limit and not self._line:
            self._count(key)
            self._dispatcher.put(_job(frame))
        elif key in self._keys:
            await self._wait_for_room(frame)
        else:
            await self._publish_here(frame)

    async def settle(self, timeout: float) -> None:  # noqa: ASYNC109 - work continues
        """Wait until nothing is left to be published, for ``timeout`` seconds at the most."""
        await settle(self.dispatchers, timeout)

    async def stop(self, timeout: float) -> None:  # noqa: ASYNC109 - a grace period
        """Publish queued frames until the timeout, and report the rest as failed."""
        try:
            await finish(self.dispatchers, timeout)
        finally:
            while self._line:
                turn, job = self._line.popitem(last=False)
                self._refuse(BusStopped(), job)
                turn.set_result(None)

    async def _wait_for_room(self, frame: Frame) -> None:
        """Queue a frame once there is space, in arrival order."""
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[None] = loop.create_future()
        self._line[turn] = _job(frame)
        self._count(frame.envelope.key)
        reason: BaseException = TimeoutError(f"nothing was published for {self._timeout} seconds")
        try:
            since = loop.time()
            while True:
                done, _ = await asyncio.wait([turn], timeout=self._timeout)
                is_stalled = self._published_at < since  # a queue that moves is worth waiting for
                if done or is_stalled:
                    break
                since = loop.time()
        except asyncio.CancelledError as cancelled:
            reason = cancelled
            raise
        finally:
            if self._line.pop(turn, None) is not None:  # it is still waiting, so it was not queued
                self._uncount(frame.envelope.key)
                self._refuse(reason, frame)

    async def _publish_here(self, frame: Frame) -> None:
        """Publish a frame inline. Later frames with the same key wait for it."""
        self._count(frame.envelope.key)
        self._dispatcher.hold(frame)
        self._direct += 1
        try:
            await self._publish(frame)
            self._published_at = asyncio.get_running_loop().time()
        except Exception as error:  # noqa: BLE001 - reported to the error sink
            self._refuse(error, frame)
        except asyncio.CancelledError as cancelled:
            self._refuse(cancelled, frame)
            raise
        finally:
            self._uncount(frame.envelope.key)
            self._direct -= 1
            self._dispatcher.release(frame)

    def _refuse(self, reason: BaseException, frame: Frame) -> None:
        full = BackgroundQueueFull(self._size)
        full.__cause__ = reason
        self._gave_up(full, frame)

    async def _deliver(self, job: Frame, _: int) -> None:
        assert isinstance(job, _Job)  # noqa: S101 - for the type checker
        loop = asyncio.get_running_loop()
        task = loop.create_task(self._publish_now(job), context=job.context)
        try:
            await task
        except asyncio.CancelledError:
            if not task.done() or task.cancelled() or task.exception() is not None:
                raise
            # The publish succeeded just before the cancellation.
        finally:
            self._uncount(job.envelope.key)
            if self._line and not self._dispatcher.closed:
                turn, late = self._line.popitem(last=False)
                self._dispatcher.put(late)
                turn.set_result(None)

    async def _publish_now(self, job: _Job) -> None:
        await self._publish(Frame(job.envelope, job.body, job.channels, job.deliver_at))
        self._published_at = asyncio.get_running_loop().time()

    def _count(self, key: str | None) -> None:
        if key is not None:
            self._keys[key] += 1

    def _uncount(self, key: str | None) -> None:
        if key is not None:
            self._keys[key] -= 1
            if not self._keys[key]:
                del self._keys[key]


def _job(frame: Frame) -> _Job:
    context = contextvars.copy_context()
    return _Job(frame.envelope, frame.body, frame.channels, frame.deliver_at, context=context)
