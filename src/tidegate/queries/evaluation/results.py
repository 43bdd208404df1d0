"""A process's query results, each evaluated once for all its viewers.

A `SharedResult` counts the changes that it learns of: from its `Watcher` while streams
follow it, and from the heads that polls read. Reaching its maximum age counts as one too. It is
current if its last evaluation started after the last change. One task evaluates it until it is.

No commit is missed, because joining the channels counts as a change. An event that is stored
earlier belongs to a commit that the evaluation sees, and a later one reaches the subscription.
"""

from __future__ import annotations

import asyncio
import logging
import math
import random
from collections import OrderedDict
from contextvars import Context
from functools import partial
from typing import TYPE_CHECKING, Annotated, Final, NamedTuple, Protocol

import msgspec

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import wait_for_event
from tidegate.queries.errors import ResultError
from tidegate.queries.evaluation.calls import ThreadFailure, start_evaluation, start_thread
from tidegate.queries.evaluation.outcomes import (
    Outcome,
    build_failure,
    build_result,
    compute_digest,
    extend_edits,
)
from tidegate.queries.evaluation.scheduler import STALL_SECONDS, Scheduler, Stalled
from tidegate.queries.evaluation.watchers import Watcher, Watchers

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Head
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.queries.declaration import BoundQuery
    from tidegate.queries.evaluation.calls import Scopes


_LOG: Final = logging.getLogger("tidegate.live")
_MIN_PAUSE: Final = 0.05
_MAX_BACKOFF: Final = 30.0
_STOP_SECONDS: Final = 2.0
_LOG_SECONDS: Final = 10.0

_POLLED_SECONDS: Final = 90.0
"""How long a poll counts as following. It exceeds the longest interval."""
_MAX_POLLED: Final = 10_000
_POLL_WAIT: Final = 1.0
_QUICK: Final = 0.25
"""Polls hold a WSGI worker, so they wait only for a query that took less than this."""

_EARLIEST_AGE: Final = 0.75
"""A result ages at a random time from this share of its maximum age, which spreads evaluations."""

_MIN_EDITED_BYTES: Final = 64
"""The frame of any edit is larger than that of a result below this size."""


class QueryLimits(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The ``queries`` option, which docs/guides/queries.md describes."""

    max_bytes: Annotated[int, msgspec.Meta(gt=0)] = 1024 * 1024
    max_total_bytes: Annotated[int, msgspec.Meta(gt=0)] = 64 * 1024 * 1024
    timeout: Annotated[float, msgspec.Meta(gt=0, le=3600)] = 10.0
    concurrency: Annotated[int, msgspec.Meta(gt=0)] = 4


class Viewer(Protocol):
    """A stream, or a group of streams, that follows a result."""

    stream: Subscription

    def notify(self) -> None:
        """Check for a new outcome. Never waits or raises."""


class _Start(NamedTuple):
    """When an evaluation started, as a Unix time, and how many changes preceded it."""

    time_ms: int
    changes: int


class _LimitExceeded(Exception):
    """Its text is logged without a traceback."""


class Results:
    """A node's results. Use it in the node's event loop, between `start` and `stop`.

    Attributes:
        scopes: the framework's context for each evaluation.
        max_age: the seconds after which a followed result is evaluated even without an event.
            The responder sets it to that of its streams.
        scheduler: has a slot for each evaluation in progress, even if that has timed out.
        size: the bytes of all outcomes, with their edits.
        watchers: the subscriptions of the results that have viewers, by their channels.
    """

    def __init__(self, node: Node, limits: QueryLimits, scopes: Scopes) -> None:
        self.node = node
        self.limits = limits
        self.scopes = scopes
        self.max_age = math.inf

    def start(self) -> None:
        """Start without results, possibly in another event loop than before."""
        self.scheduler = Scheduler(self.limits.concurrency)
        self.size = 0
        self.watchers: Watchers = {}
        self._edited: dict[SharedResult, None] = {}  # those that may have edits
        self._shared: dict[BoundQuery, SharedResult] = {}
        self._polled: OrderedDict[SharedResult, float] = OrderedDict()  # the least recent first
        self._logged: dict[str, float] = {}  # when each function's failure was last logged

    def find(self, query: BoundQuery) -> SharedResult:
        """Return a query's result. The caller must add a viewer before it suspends."""
        if query not in self._shared:
            self._shared[query] = SharedResult(self, query)
        return self._shared[query]

    def find_for_poll(self, query: BoundQuery) -> SharedResult:
        """Return a query's result, and keep it for the next poll."""
        now = monotonic()
        while self._polled:
            oldest, polled_at = next(iter(self._polled.items()))
            if len(self._polled) < _MAX_POLLED and now - polled_at <= _POLLED_SECONDS:
                break
            del self._polled[oldest]
            self.release(oldest)
        shared = self.find(query)
        self._polled[shared] = now
        self._polled.move_to_end(shared)
        return shared

    def is_followed(self, shared: SharedResult) -> bool:
        """Return whether a stream follows a result, or a poll has asked for it recently."""
        return bool(shared.viewers) or shared in self._polled

    def release(self, shared: SharedResult) -> None:
        """Drop a result, unless it is followed or being evaluated."""
        is_unused = not self.is_followed(shared) and shared.task is None
        if is_unused and self._shared.get(shared.query) is shared:
            del self._shared[shared.query]
            self._edited.pop(shared, None)
            self.size -= shared.size
            shared.stop_aging()

    def make_room(self, shared: SharedResult, size: int) -> None:
        """Drop edits, then results that only polls follow, until ``shared`` can have a new size."""
        limit = self.limits.max_total_bytes
        while self.size - shared.size + size > limit:
            if self._edited:
                edited, _ = self._edited.popitem()
                self.size -= edited.drop_edits()
                continue
            oldest = next((polled for polled in self._polled if polled is not shared), None)
            if oldest is None:
                raise _LimitExceeded(
                    f"all results together exceed {limit} bytes. Return less, or raise "
                    "max_total_bytes in the option queries"
                )
            del self._polled[oldest]
            self.release(oldest)

    def count(self, shared: SharedResult, outcome: Outcome) -> None:
        """Count the outcome that replaces that of ``shared``. It loses edits that do not fit."""
        if self.size - shared.size + outcome.size > self.limits.max_total_bytes:
            outcome.edits = ()
        if outcome.edits:
            self._edited[shared] = None
        self.size += outcome.size - shared.size

    def log_failure(self, query: BoundQuery, error: BaseException) -> None:
        """Log a failure, but not for each of a function's thousand bindings."""
        if monotonic() - self._logged.get(query.name, -math.inf) > _LOG_SECONDS:
            self._logged[query.name] = monotonic()
            if isinstance(error, ThreadFailure):
                error = error.__cause__ or error
            trace = None if isinstance(error, _LimitExceeded | ResultError) else error
            if trace is not None and hasattr(query.function, "__wrapped__"):
                trace.add_note(
                    "The query's decorators run outside of any request. Move one that needs a "
                    "request, such as login_required, to the route."
                )
            _LOG.error("The query %s failed and is retried: %r", query.name, error, exc_info=trace)

    async def stop(self) -> None:
        """Cancel the evaluations. A thread is left to finish by itself."""
        self._polled.clear()
        for shared in list(self._shared.values()):
            shared.stop_aging()
            shared.end_streams()
        tasks = [shared.task for shared in self._shared.values() if shared.task is not None]
        if tasks:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks, timeout=_STOP_SECONDS)


class SharedResult:
    """One bound query's result.

    Attributes:
        outcome: ``None`` until an evaluation has ended. An unchanged result keeps its object.
        changes: how many times the result may have changed.
        seen: how many of those preceded the evaluation that gave the outcome.
        started_ms: the Unix time at which the last successful evaluation started, rounded down.
        finished_ms: when it finished, rounded up.
        keeps_edits: a client that can apply edits has followed it.
        task: evaluates, and pauses afterwards. Set while it runs.
    """

    def __init__(self, results: Results, query: BoundQuery) -> None:
        self.query = query
        self.viewers: dict[Viewer, None] = {}
        self.outcome: Outcome | None = None
        self.changes = 0
        self.seen = 0
        self.started_ms = 0
        self.finished_ms = 0
        self.keeps_edits = False
        self.task: asyncio.Task[None] | None = None
        self._results = results
        self._watcher: Watcher | None = None  # of the query's channels, while it has viewers
        self._heads: dict[str, Head] | None = None  # as the last poll read them
        self._heads_ms = 0  # the Unix time at which a poll last found new heads
        self._ages_at = math.inf  # set by each successful evaluation, and cleared by the next one
        self._aging: asyncio.TimerHandle | None = None  # fires then
        self._outdated_at = 0.0  # when it last stopped being current
        self._cost = 0.0  # the seconds of the last evaluation
        self._failures = 0  # consecutive ones
        self._is_evaluating = False  # it has a slot
        self._last_start = _Start(-1, 0)  # that evaluation may still be running, or have failed
        self._is_urgent = False  # a client waits for the next evaluation, whose start clears this
        self._evaluated = asyncio.Event()  # set and replaced with each outcome

    @property
    def size(self) -> int:
        """The outcome's bytes."""
        return 0 if self.outcome is None else self.outcome.size

    def drop_edits(self) -> int:
        """Free the outcome's edits, and return their bytes."""
        size = self.size
        if self.outcome is not None:
            self.outcome.edits = ()
        return size - self.size

    def refresh(self) -> None:
        """Evaluate again, unless an evaluation is running or due."""
        if self.seen == self.changes:
            self.note_change()

    def hurry(self) -> None:
        """If an evaluation is due, let it overtake those of the function's other bindings."""
        if max(self._last_start.changes, self.seen) < self.changes:
            self._is_urgent = True
            self._results.scheduler.hurry(self.query.function, self)

    def require_evaluation(self, since_ms: int | None = None) -> int:
        """Evaluate urgently, unless an evaluation has started since that Unix time.

        Returns:
            The value of ``seen`` from which the outcome is that evaluation's, or a later one's.
        """
        if since_ms is not None and self._last_start.time_ms >= since_ms:
            return self._last_start.changes
        self.note_change()
        self.hurry()
        return self.changes

    # -- streams ---------------------------------------------------------------------------

    def watch(self) -> Subscription:
        """Return the subscription to the query's channels, which may still be joining."""
        if self._watcher is None:
            watchers = self._results.watchers
            watcher = watchers.get(frozenset(self.query.channels))
            if watcher is None or not watcher.can_be_joined:
                # At a channel's limit, the node denies this new subscription.
                watcher = Watcher(self._results.node, self.query.channels, watchers)
            self._watcher = watcher
            watcher.add(self)
        return self._watcher.subscription

    def remove(self, viewer: Viewer) -> None:
        """Remove a viewer. Idempotent."""
        self.viewers.pop(viewer, None)
        if not self.viewers:
            self._stop_watching()
            self._results.release(self)

    def read_changes(self) -> None:
        """Count what the subscription has received, starting with its ``stream_open``."""
        if self._watcher is not None:
            self._watcher.read_changes()

    def end_streams(self) -> None:
        """Make every viewer reconnect."""
        self._stop_watching()
        for viewer in list(self.viewers):
            viewer.stream.end()

    def _arm_watcher(self) -> None:
        if self._watcher is not None:
            self._watcher.arm(self)

    def _stop_watching(self) -> None:
        watcher = self._watcher
        self._watcher = None
        if watcher is not None:
            watcher.remove(self)

    # -- polls -----------------------------------------------------------------------------

    def note_heads(self, heads: dict[str, Head]) -> None:
        """Evaluate if the heads have moved, or the result has aged."""
        if heads != self._heads:
            self._heads = heads
            self._heads_ms = self._results.node.now_ms()
            self.note_change()
        elif monotonic() >= self._ages_at:
            self.refresh()

    def may_have_missed(self, finished_ms: int) -> bool:
        """Return whether another process's evaluation can have started before the last event."""
        return finished_ms <= self._heads_ms + 1000 * self._results.limits.timeout

    async def wait_until_seen(self, needed: int, seconds: float) -> bool:
        """Wait if that will be brief. Return whether the outcome covers ``needed`` changes."""
        starts_soon = self._is_evaluating or self._results.scheduler.can_start_within(
            self.query.function, _QUICK, is_urgent=self._is_urgent
        )
        if self._cost < _QUICK and not self._failures and starts_soon:
            deadline = min(monotonic() + seconds, self._outdated_at + _POLL_WAIT)
            while self.seen < needed:
                seconds_left = deadline - monotonic()
                if seconds_left <= 0:
                    break
                await wait_for_event(self._evaluated, seconds_left)
        return self.seen >= needed

    # -- aging -----------------------------------------------------------------------------

    def stop_aging(self) -> None:
        """Cancel the timer."""
        self._ages_at = math.inf
        if self._aging is not None:
            self._aging.cancel()
            self._aging = None

    def _start_aging(self, started: float) -> None:
        max_age = min(self.query.every or math.inf, self._results.max_age)
        if max_age < math.inf:
            self._ages_at = started + max_age * random.uniform(_EARLIEST_AGE, 1)  # noqa: S311
            delay = max(self._ages_at - monotonic(), 0)
            self._aging = asyncio.get_running_loop().call_later(delay, self._refresh_for_streams)

    def _refresh_for_streams(self) -> None:
        """Leave a result without streams to its next poll, which may never come."""
        if self.viewers:
            self.refresh()

    # -- evaluation ------------------------------------------------------------------------

    def note_change(self) -> None:
        """Count a change, and evaluate."""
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
                    if self.viewers:
                        self.changes += 1
                else:
                    self._failures = 0
                    await asyncio.sleep(max(2 * self._cost, _MIN_PAUSE))
        finally:
            self.task = None
            self._arm_watcher()  # it may have been cancelled before its evaluation
            self._results.release(self)

    async def _evaluate_in_turn(self) -> None:
        scheduler = self._results.scheduler
        try:
            async with scheduler.take_turn(self.query.function, self, is_urgent=self._is_urgent):
                if self._results.is_followed(self):
                    await self._update()
        except Stalled:
            raise _LimitExceeded(
                f"other evaluations took every slot for {STALL_SECONDS:g} s. Make them faster, or "
                "raise concurrency in the option queries"
            ) from None
        finally:
            self._is_evaluating = False

    async def _update(self) -> None:
        node = self._results.node
        changes = self.changes
        started_ms = node.now_ms()
        started = monotonic()
        self._is_evaluating = True
        self._is_urgent = False
        self._last_start = _Start(started_ms, changes)
        self._arm_watcher()
        self.stop_aging()
        encoded = await self._evaluate()
        finished_ms = node.now_ms() + 1
        outcome = await self._build_outcome(encoded, finished_ms)
        self._cost = monotonic() - started
        self.started_ms = started_ms
        self.finished_ms = finished_ms
        self._start_aging(started)
        self._publish(outcome, changes)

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

    async def _build_outcome(self, encoded: bytes, now_ms: int) -> Outcome:
        limit = self._results.limits.max_bytes
        if len(encoded) > limit:
            raise _LimitExceeded(
                f"its result has {len(encoded)} bytes, and the limit is {limit}. Return one page "
                "of it, or raise max_bytes in the option queries"
            )
        previous = self.outcome
        digest = compute_digest(encoded)
        if previous is not None and previous.digest == digest:
            return previous
        outcome = build_result(encoded, digest, now_ms)
        if self.keeps_edits and previous and previous.text and len(encoded) >= _MIN_EDITED_BYTES:
            # Comparing a megabyte of shuffled values would hold up the event loop.
            outcome.edits = await start_thread(partial(extend_edits, previous, encoded))
        self._results.make_room(self, len(outcome.sse))
        return outcome

    def _fail(self, error: BaseException) -> None:
        self._results.log_failure(self.query, error)
        outcome = self.outcome
        if outcome is None or not outcome.failed:
            outcome = build_failure(self._results.node.now_ms())
        self._publish(outcome, self.changes)

    def _publish(self, outcome: Outcome, seen: int) -> None:
        if outcome is not self.outcome:
            self._results.count(self, outcome)
        self.outcome = outcome
        self.seen = seen
        self._evaluated.set()
        self._evaluated = asyncio.Event()
        for viewer in list(self.viewers):
            viewer.notify()
