"""A process's query results, each evaluated once for all its viewers.

A `SharedResult` counts the changes that it learns of: from its own subscription while streams
follow it, and from the heads that polls read. It is current if its last evaluation started after
the last change. One task evaluates it until it is.

No commit is missed, because joining the channels counts as a change. An event that is stored
earlier belongs to a commit that the evaluation sees, and a later one reaches the subscription.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import math
import random
from collections import OrderedDict
from contextvars import Context
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, Protocol

import msgspec

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import wait_for_event
from tidegate.gateway.audience import AudienceFrame
from tidegate.gateway.frames import ControlFrame
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.queries.evaluation import ThreadFailure, start_evaluation

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Head
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.queries.declaration import BoundQuery
    from tidegate.queries.evaluation import Scopes


_LOG: Final = logging.getLogger("tidegate.live")
_MIN_PAUSE: Final = 0.05
_MAX_BACKOFF: Final = 30.0
_SLOT_SECONDS: Final = 30.0
_STOP_SECONDS: Final = 2.0
_LOG_SECONDS: Final = 10.0

_POLLED_SECONDS: Final = 90.0
"""How long a poll counts as following. It exceeds the longest interval."""
_MAX_POLLED: Final = 10_000
_POLL_WAIT: Final = 1.0
_QUICK: Final = 0.25
"""Polls hold a WSGI worker, so they wait only for a query that took less than this."""

_FAILED: Final = "failed"


class QueryLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ``queries`` option, which docs/guides/queries.md describes."""

    max_bytes: Annotated[int, msgspec.Meta(gt=0)] = 1024 * 1024
    max_total_bytes: Annotated[int, msgspec.Meta(gt=0)] = 64 * 1024 * 1024
    timeout: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 10.0
    concurrency: Annotated[int, msgspec.Meta(gt=0)] = 4


class Outcome(NamedTuple):
    """The SSE frame of a result or a failure, and a digest that is equal for equal results."""

    sse: bytes
    digest: str

    @property
    def failed(self) -> bool:
        """Whether it reports a failure."""
        return self.digest == _FAILED


class Viewer(Protocol):
    """A stream, or a group of streams, that follows a result."""

    stream: Subscription

    def notify(self) -> None:
        """Check for a new outcome. Never waits or raises."""


class _LimitExceeded(Exception):
    """Its text is logged without a traceback."""


class Results:
    """A node's results. Use it in the node's event loop, between `start` and `stop`.

    Attributes:
        scopes: the framework's context for each evaluation.
        slots: one for each evaluation in progress, even if that has timed out.
        size: the bytes of all outcomes.
    """

    def __init__(self, node: Node, limits: QueryLimits, scopes: Scopes) -> None:
        self.node, self.limits, self.scopes = node, limits, scopes

    def start(self) -> None:
        """Start without results, possibly in another event loop than before."""
        self.slots = asyncio.Semaphore(self.limits.concurrency)
        self.size = 0
        self._shared: dict[BoundQuery, SharedResult] = {}
        self._polled: OrderedDict[SharedResult, float] = OrderedDict()  # the least recent first
        self._logged: dict[str, float] = {}  # by function name

    def find(self, query: BoundQuery) -> SharedResult:
        """Return a query's result. The caller must add a viewer before it suspends."""
        if (shared := self._shared.get(query)) is None:
            shared = self._shared[query] = SharedResult(self, query)
        return shared

    def find_for_poll(self, query: BoundQuery) -> SharedResult:
        """Return a query's result, and keep it for the next poll."""
        now, polled = monotonic(), self._polled
        while (
            len(polled) >= _MAX_POLLED or now - next(iter(polled.values()), now) > _POLLED_SECONDS
        ):
            self.release(polled.popitem(last=False)[0])
        polled[shared := self.find(query)] = now
        polled.move_to_end(shared)
        return shared

    def is_followed(self, shared: SharedResult) -> bool:
        """Return whether a stream follows a result, or a poll has asked for it recently."""
        return bool(shared.viewers) or shared in self._polled

    def release(self, shared: SharedResult) -> None:
        """Drop a result, unless it is followed or being evaluated."""
        is_unused = not self.is_followed(shared) and shared.task is None
        if is_unused and self._shared.get(shared.query) is shared:
            del self._shared[shared.query]
            self.size -= shared.size

    def make_room(self, shared: SharedResult, size: int) -> None:
        """Drop results that only polls follow, until ``shared`` can have a new size."""
        limit = self.limits.max_total_bytes
        while self.size - shared.size + size > limit:
            if (oldest := next((one for one in self._polled if one is not shared), None)) is None:
                raise _LimitExceeded(
                    f"all results together exceed {limit} bytes. Return less, or raise "
                    "max_total_bytes in the option queries"
                )
            del self._polled[oldest]
            self.release(oldest)

    def log_failure(self, query: BoundQuery, error: BaseException) -> None:
        """Log a failure, but not for each of a function's thousand bindings."""
        if monotonic() - self._logged.get(query.name, -math.inf) > _LOG_SECONDS:
            self._logged[query.name] = monotonic()
            if isinstance(error, ThreadFailure):
                error = error.__cause__ or error
            trace = None if isinstance(error, _LimitExceeded) else error
            _LOG.error("The query %s failed and is retried: %r", query.name, error, exc_info=trace)

    async def stop(self) -> None:
        """Cancel the evaluations. A thread is left to finish by itself."""
        self._polled.clear()
        for shared in self._shared.values():
            shared.end_streams()
        if tasks := [one.task for one in self._shared.values() if one.task is not None]:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_STOP_SECONDS)


class SharedResult:
    """One bound query's result.

    Attributes:
        outcome: ``None`` until an evaluation has ended. An unchanged result keeps its object.
        changes: how many times the result may have changed.
        seen: how many of those preceded the evaluation that gave the outcome.
        evaluated_ms: the Unix time at which that evaluation started.
        task: evaluates, and pauses afterwards. Set while it runs.
    """

    def __init__(self, results: Results, query: BoundQuery) -> None:
        self.query = query
        self.viewers: dict[Viewer, None] = {}
        self.outcome: Outcome | None = None
        self.changes = self.seen = self.evaluated_ms = 0
        self.task: asyncio.Task[None] | None = None
        self._results = results
        self._watcher: Subscription | None = None  # of the query's channels, while it has viewers
        self._reading: asyncio.Handle | None = None  # a scheduled call of `read_changes`
        self._heads: dict[str, Head] | None = None  # as the last poll read them
        self._outdated_at = 0.0  # when it last stopped being current
        self._cost = 0.0  # the seconds of the last evaluation
        self._failures = 0  # consecutive ones
        self._evaluated = asyncio.Event()  # set and replaced with each outcome

    @property
    def size(self) -> int:
        """The outcome's bytes."""
        return 0 if self.outcome is None else len(self.outcome.sse)

    # -- streams ---------------------------------------------------------------------------

    def watch(self) -> Subscription:
        """Return the subscription to the query's channels, which may still be joining."""
        if self._watcher is None:
            self._watcher = self._results.node.subscribe(
                StreamRequest(channels=self.query.channels)
            )
            self._watcher.lead()
            self._watcher.has_client = True
            self._watcher.on_ready = self._read_soon
        return self._watcher

    def remove(self, viewer: Viewer) -> None:
        """Remove a viewer. Idempotent."""
        self.viewers.pop(viewer, None)
        if not self.viewers:
            self._stop_watching()
            self._results.release(self)

    def read_changes(self) -> None:
        """Count what the subscription has received, starting with its ``stream_open``."""
        self._reading = None
        if (watcher := self._watcher) is None:
            return
        changed = False
        while (entry := watcher.take_entry()) is not None:
            changed = changed or not isinstance(entry.frame, AudienceFrame)
        if watcher.ended:  # for reauthorization, or by a fault; the clients reconnect
            self.end_streams()
        elif changed:
            self._note_change()
        if not watcher.ended and not watcher.arm():
            self._read_soon()

    def end_streams(self) -> None:
        """Make every viewer reconnect."""
        self._stop_watching()
        for viewer in list(self.viewers):
            viewer.stream.end()

    def _read_soon(self) -> None:
        if self._reading is None:
            self._reading = asyncio.get_running_loop().call_soon(self.read_changes)

    def _stop_watching(self) -> None:
        watcher, self._watcher = self._watcher, None
        if watcher is not None:
            watcher.on_ready = None
            watcher.abort()

    # -- polls -----------------------------------------------------------------------------

    async def catch_up(self, heads: dict[str, Head], seconds: float) -> bool:
        """Evaluate if the heads have moved. Wait briefly, and return whether it covers them."""
        if heads != self._heads:
            self._heads = heads
            self._note_change()
        needed = self.changes
        if self._cost < _QUICK and not self._failures and not self._results.slots.locked():
            deadline = min(monotonic() + seconds, self._outdated_at + _POLL_WAIT)
            while self.seen < needed and (left := deadline - monotonic()) > 0:
                await wait_for_event(self._evaluated, left)
        return self.seen >= needed

    # -- evaluation ------------------------------------------------------------------------

    def _note_change(self) -> None:
        if self.seen == self.changes:
            self._outdated_at = monotonic()
        self.changes += 1
        if self.task is None:
            # Not through the loop's factory: an eager task could end before it is assigned.
            self.task = asyncio.Task(self._keep_current(), name="tidegate query", context=Context())

    async def _keep_current(self) -> None:
        try:
            while self.seen < self.changes and self._results.is_followed(self):
                try:
                    await self._evaluate_in_turn()
                except Exception as error:  # noqa: BLE001 - the application's function
                    self._fail(error)
                    self._failures += 1
                    backoff = min(2.0 ** min(self._failures - 1, 10), _MAX_BACKOFF)
                    await asyncio.sleep(backoff * random.uniform(0.5, 1))  # noqa: S311
                    # The retry comes now for streams, and otherwise with the next poll.
                    self._heads = None
                    self.changes += bool(self.viewers)
                else:
                    self._failures = 0
                    await asyncio.sleep(max(self._cost, _MIN_PAUSE))
        finally:
            self.task = None
            self._results.release(self)

    async def _evaluate_in_turn(self) -> None:
        results = self._results
        try:
            async with asyncio.timeout(_SLOT_SECONDS):
                await results.slots.acquire()
        except TimeoutError:
            raise _LimitExceeded(
                f"other queries took every slot for {_SLOT_SECONDS:g} s. Make them faster, or "
                "raise concurrency in the option queries"
            ) from None
        try:
            if results.is_followed(self):
                changes, now_ms, started = self.changes, results.node.now_ms(), monotonic()
                outcome = self._build_outcome(await self._evaluate())
                self._cost, self.evaluated_ms = monotonic() - started, now_ms
                self._publish(outcome, changes)
        finally:
            results.slots.release()

    async def _evaluate(self) -> bytes:
        timeout = self._results.limits.timeout
        evaluation = start_evaluation(self.query, self._results.scopes, timeout)
        try:
            await asyncio.wait([evaluation], timeout=timeout)
            if evaluation.cancelled():
                raise RuntimeError("something that the function awaited was cancelled")
            if evaluation.done():
                return evaluation.result()
            late = _LimitExceeded(
                f"it took over {timeout:g} s. Speed it up, or raise timeout in the option queries"
            )
            self._fail(late)
            if isinstance(evaluation, asyncio.Task):
                evaluation.cancel()
            # It keeps its slot until it ends, or hung queries would use up the application's pool.
            await asyncio.gather(evaluation, return_exceptions=True)
            raise late
        finally:
            evaluation.cancel()

    def _build_outcome(self, encoded: bytes) -> Outcome:
        if len(encoded) > (limit := self._results.limits.max_bytes):
            raise _LimitExceeded(
                f"its result has {len(encoded)} bytes, and the limit is {limit}. Return one page "
                "of it, or raise max_bytes in the option queries"
            )
        digest = hashlib.blake2b(encoded, digest_size=12).hexdigest()
        if self.outcome is not None and self.outcome.digest == digest:
            return self.outcome
        data = {"result": msgspec.Raw(encoded)}
        frame = ControlFrame("query_result", data, self._results.node.now_ms())
        self._results.make_room(self, len(frame.sse))
        return Outcome(frame.sse, digest)

    def _fail(self, error: BaseException) -> None:
        self._results.log_failure(self.query, error)
        if (outcome := self.outcome) is None or not outcome.failed:
            data = {"code": "load_failed", "error": "The query failed; see the server's log."}
            frame = ControlFrame("query_failed", data, self._results.node.now_ms())
            outcome = Outcome(frame.sse, _FAILED)
        self._publish(outcome, self.changes)

    def _publish(self, outcome: Outcome, seen: int) -> None:
        self._results.size += len(outcome.sse) - self.size
        self.outcome, self.seen = outcome, seen
        evaluated, self._evaluated = self._evaluated, asyncio.Event()
        evaluated.set()
        for viewer in list(self.viewers):
            viewer.notify()
