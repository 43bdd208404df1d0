"""A worker thread that runs jobs in order and returns their results to an event loop."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, Final, Protocol

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.publish.publishing import TURN_BYTES, TURN_EVENTS

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


_logger = logging.getLogger(__name__)

_OPEN_SECONDS: Final = 60.0


class Job:
    """A unit of work. `work` runs in the thread, and the other callbacks on the event loop.

    Args:
        work: takes the context's arguments and returns the outcome.
        finish: converts the outcome to the result. Runs in job order, even without a caller.
        deliver: called before `finish` with the outcome and each index of `sizes`. Other tasks
            may run between items. Its exceptions propagate to the caller.
        sizes: the size of each delivered item, in bytes.
        fail: builds the result from an error message and whether the job certainly had no
            effect. By default the caller gets `BrokerUnavailable`.
        items: the number of items, counted against the queue limit.
        size: the number of bytes, counted against the queue limit and free disk space.
    """

    __slots__ = (
        "deadline",
        "deliver",
        "fail",
        "finish",
        "future",
        "items",
        "size",
        "sizes",
        "work",
    )

    def __init__(
        self,
        work: Callable[..., Any],
        *,
        finish: Callable[[Any], Any] | None = None,
        fail: Callable[[str, bool], Any] | None = None,
        deliver: Callable[[Any, int], None] | None = None,
        sizes: Sequence[int] = (),
        items: int = 1,
        size: int = 0,
    ) -> None:
        self.work = work
        self.finish = finish
        self.fail = fail
        self.deliver = deliver
        self.sizes = sizes
        self.items = items
        self.size = size
        self.deadline = 0.0
        self.future: asyncio.Future[Any] | None = None

    def done(self, outcome: object) -> None:
        """Resolve the caller's future from the outcome."""
        if isinstance(outcome, _Failure):
            self.failed(outcome.problem, certain=outcome.certain)
            return
        if isinstance(outcome, BaseException):
            self.set_exception(outcome)
            return
        try:
            result = outcome if self.finish is None else self.finish(outcome)
        except Exception as error:
            _logger.exception("completing a job failed")
            self.set_exception(error)
            return
        if self.future is not None and not self.future.done():
            self.future.set_result(result)

    def failed(self, problem: str, *, certain: bool) -> None:
        """Report that the job failed or, unless `certain`, that its outcome is unknown."""
        if self.fail is None:
            self.set_exception(BrokerUnavailable(problem))
        elif self.future is not None and not self.future.done():
            self.future.set_result(self.fail(problem, certain))

    def set_exception(self, error: BaseException) -> None:
        """Raise `error` in the caller, if it is still waiting."""
        if self.future is not None and not self.future.done():
            self.future.set_exception(error)


class _Failure:
    """The outcome of a job that was not done."""

    __slots__ = ("certain", "problem")

    def __init__(self, problem: str, certain: bool) -> None:
        self.problem = problem
        self.certain = certain


class WorkerContext(Protocol):
    """The resource that a `JobThread` operates on. All methods run in that thread."""

    def open(self) -> None:
        """Acquire resources. Exceptions propagate to `JobThread.start`."""

    def do(self, jobs: Sequence[Job]) -> list[Any]:
        """Do jobs; return an outcome, an exception or a `JobThread.failure` for each."""

    def idle(self) -> float:
        """Run a step of background work and return the seconds until the next."""

    def close(self) -> None:
        """Release resources, also after a failed `open`. Must not raise."""


class JobThread:
    """Runs jobs in submission order, batching those that queue up while it is busy.

    An accepted job runs even if its caller is cancelled or times out.

    Args:
        context: executes the jobs.
        name: the thread's name.
        timeout: seconds before a caller is notified that the outcome is unknown.
        max_items: maximum queued items.
        max_bytes: maximum queued bytes.
    """

    def __init__(
        self,
        context: WorkerContext,
        *,
        name: str,
        timeout: float = 10.0,
        max_items: int = 10_000,
        max_bytes: int = 64 * 1024 * 1024,
    ) -> None:
        self._context = context
        self._timeout = timeout
        self._max_items = max_items
        self._max_bytes = max_bytes
        self._queue: SimpleQueue[Job | None] = SimpleQueue()
        self._waiting: deque[Job] = deque()  # accepted and not yet dispatched, in order
        self._items = 0
        self._bytes = 0
        self._outcomes: deque[tuple[Job, Any]] = deque()
        self._dispatching = False  # the job of the first outcome has left `_waiting`
        self._next_item = 0  # of that job, whose delivery can take several loop iterations
        self._turn_items = 0  # dispatched in this loop iteration
        self._turn_bytes = 0
        self._turn_ends = False  # `_end_turn` is scheduled
        self._watchdog: asyncio.TimerHandle | None = None
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._loop: asyncio.AbstractEventLoop
        self._opened: asyncio.Future[None]
        self._ended: asyncio.Future[None] | None = None
        self._accepting = False

    @property
    def is_idle(self) -> bool:
        """Whether all accepted jobs have finished."""
        return not self._waiting

    @staticmethod
    def failure(problem: str, *, certain: bool) -> object:
        """Build the outcome of a failed job. `certain` means that it had no effect."""
        return _Failure(problem, certain)

    async def start(self, extra_seconds: float = 0.0) -> None:
        """Start the thread and wait for its context to open. Call once.

        `extra_seconds` extends the timeout. The thread exits if this fails or is cancelled.
        """
        self._loop = asyncio.get_running_loop()
        self._opened = self._loop.create_future()
        self._ended = self._loop.create_future()
        self._thread.start()
        try:
            await asyncio.wait_for(self._opened, _OPEN_SECONDS + extra_seconds)
        except TimeoutError:
            self._queue.put(None)
            raise BrokerUnavailable("timed out waiting for the disk") from None
        except BaseException:
            self._queue.put(None)
            raise
        self._accepting = True

    async def stop(self, seconds: float = 30.0) -> None:
        """Reject new jobs and wait for the accepted ones. Idempotent.

        After `seconds`, pending callers get a failure and the thread finishes in the background.
        """
        self._accepting = False
        if self._ended is None:
            return
        self._queue.put(None)
        _, late = await asyncio.wait({self._ended}, timeout=seconds)
        if late:
            _logger.warning("%s has not ended within %g s", self._thread.name, seconds)
            for job in self._waiting:
                job.failed("the broker has stopped before this was done", certain=False)
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None

    def submit(self, job: Job) -> bool:
        """Queue a job without waiting, and return whether it was accepted."""
        # An empty queue accepts any job. Otherwise a job above the limits could never run.
        if not self._accepting or (
            self._items
            and (
                self._items + job.items > self._max_items
                or self._bytes + job.size > self._max_bytes
            )
        ):
            return False
        self._items += job.items
        self._bytes += job.size
        job.deadline = self._loop.time() + self._timeout
        self._waiting.append(job)
        if self._watchdog is None:
            self._watchdog = self._loop.call_at(job.deadline, self._expire_jobs)
        self._queue.put(job)
        return True

    async def do(self, job: Job) -> Any:
        """Queue a job and return its result, or raise its exception."""
        future = job.future = self._loop.create_future()
        if not self.submit(job):
            problem = "the disk queue is full" if self._accepting else "the broker has stopped"
            job.failed(problem, certain=True)
        return await future

    def call(self, function: Callable[[], None]) -> None:
        """Schedule a callback from the thread, in order with job results."""
        self._post_outcomes([(Job(_nothing, finish=lambda _: function()), None)])

    def _expire_jobs(self) -> None:
        """Fail the jobs whose deadline has passed."""
        self._watchdog = None
        now = self._loop.time()
        for job in self._waiting:
            if job.deadline > now:
                self._watchdog = self._loop.call_at(job.deadline, self._expire_jobs)
                return
            # The job stays queued and may still run, so its outcome is unknown.
            job.failed("timed out waiting for the disk", certain=False)

    def _run(self) -> None:
        try:
            self._context.open()
        except BaseException as error:  # noqa: BLE001 - start() raises it
            self._context.close()
            self._call_on_loop(self._open_failed, error)
        else:
            self._call_on_loop(self._open_done)
            try:
                self._work()
            finally:
                self._context.close()
        self._call_on_loop(self._end)

    def _work(self) -> None:
        stopping = False
        while not stopping:
            try:
                pause = self._context.idle()
            except Exception:
                _logger.exception("%s: cleanup failed", self._thread.name)
                pause = 10.0
            jobs: list[Job] = []
            with contextlib.suppress(Empty):
                job = self._queue.get(timeout=max(pause, 0.001))
                while job is not None:
                    jobs.append(job)
                    job = self._queue.get_nowait()
                stopping = True
            if jobs:
                try:
                    outcomes = self._context.do(jobs)
                except Exception:
                    _logger.exception("%s: %d jobs failed", self._thread.name, len(jobs))
                    outcomes = [self.failure("the broker has failed", certain=False)] * len(jobs)
                self._post_outcomes(list(zip(jobs, outcomes, strict=True)))

    def _post_outcomes(self, outcomes: list[tuple[Job, Any]]) -> None:
        self._call_on_loop(self._take_outcomes, outcomes)

    def _call_on_loop(self, function: Callable[..., None], *args: Any) -> None:
        # A closed loop has no callers left to notify.
        with contextlib.suppress(RuntimeError):
            self._loop.call_soon_threadsafe(function, *args)

    def _open_done(self) -> None:
        if not self._opened.done():
            self._opened.set_result(None)

    def _open_failed(self, error: BaseException) -> None:
        if not self._opened.done():
            self._opened.set_exception(error)

    def _end(self) -> None:
        if self._outcomes:
            # `stop` waits for `_ended`, and committed events must be delivered before it returns.
            self._loop.call_soon(self._end)
            return
        if self._ended is not None and not self._ended.done():
            self._ended.set_result(None)

    def _take_outcomes(self, outcomes: list[tuple[Job, Any]]) -> None:
        self._outcomes.extend(outcomes)
        self._dispatch()

    def _dispatch(self) -> None:
        """Dispatch a bounded number of outcomes per loop iteration, in order.

        Streams write between iterations, so a large commit does not overflow their backlogs.
        """
        while self._outcomes:
            job, outcome = self._outcomes[0]
            if not self._dispatching:
                self._dispatching = True
                # Callbacks from `call` bypass the queue.
                if self._waiting and self._waiting[0] is job:
                    self._waiting.popleft()
                    self._items -= job.items
                    self._bytes -= job.size
            if not self._deliver(job, outcome):
                break
            self._outcomes.popleft()
            self._dispatching = False
            self._next_item = 0
            job.done(outcome)
        if self._turn_items and not self._turn_ends:
            # Schedule this even if the queue is empty: more can arrive in the same iteration.
            self._turn_ends = True
            self._loop.call_soon(self._end_turn)

    def _deliver(self, job: Job, outcome: object) -> bool:
        """Deliver the items that fit in this iteration, and return whether all did."""
        if job.deliver is None or isinstance(outcome, _Failure | BaseException):
            return self._fits(job.items, 0)
        while self._next_item < len(job.sizes):
            number = self._next_item
            if not self._fits(1, job.sizes[number]):
                return False
            self._next_item += 1
            try:
                job.deliver(outcome, number)
            except Exception as error:
                _logger.exception("delivering an event failed")
                job.set_exception(error)
        return True

    def _fits(self, items: int, size: int) -> bool:
        """Count items against this iteration's limits. The first always fits."""
        if self._turn_items and (
            self._turn_items + items > TURN_EVENTS or self._turn_bytes + size > TURN_BYTES
        ):
            return False
        self._turn_items += items
        self._turn_bytes += size
        return True

    def _end_turn(self) -> None:
        self._turn_ends = False
        self._turn_items = self._turn_bytes = 0
        self._dispatch()


def _nothing() -> None:
    return None
