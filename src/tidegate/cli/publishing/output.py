"""Buffering and batched publishing of a command's output, with retries."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tidegate._internal.clock import monotonic
from tidegate.cli.publishing.publisher import RejectedError, RetryableError, retry_delay

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.cli.publishing.publisher import Send


@dataclass(frozen=True, slots=True)
class Batch:
    """The events of one publish request.

    Attributes:
        events: ``{"type", "data"?, "meta"?}``, in order.
        lines: the number of queued lines included.
        announced: the count in the leading ``output_lost`` event, or 0 if there is none.
        last: the final event is included.
    """

    events: list[dict[str, Any]]
    lines: int
    announced: int
    last: bool


class OutputQueue:
    """FIFO queue of output lines, followed by one final event.

    `put` never rejects a line. The producer pauses while `full`, so the limits are exceeded by at
    most one read. After `start_dropping`, lines are discarded until a batch succeeds, and an
    ``output_lost`` event with ``{"lines": N}`` replaces them. Retried batches reuse the same event
    objects, which preserves their idempotency keys.

    Args:
        max_events: lines at which the queue is full.
        max_bytes: bytes at which the queue is full.
        batch_events: maximum lines per batch.
        batch_bytes: maximum bytes per batch, unless a single line is larger.
    """

    def __init__(
        self,
        *,
        max_events: int = 2048,
        max_bytes: int = 1024 * 1024,
        batch_events: int = 256,
        batch_bytes: int = 256 * 1024,
    ) -> None:
        self._max_events = max_events
        self._max_bytes = max_bytes
        self._batch_events = batch_events
        self._batch_bytes = batch_bytes
        self._lines: deque[tuple[dict[str, Any], int]] = deque()
        self._bytes = 0
        self._last: dict[str, Any] | None = None
        self._dropping = False
        self._unannounced = 0
        self._announcement: tuple[dict[str, Any], int] | None = None
        self._lost = 0

    @property
    def full(self) -> bool:
        """Whether the producer should pause."""
        return len(self._lines) >= self._max_events or self._bytes >= self._max_bytes

    @property
    def dropping(self) -> bool:
        """Whether new lines are being discarded."""
        return self._dropping

    @property
    def lost(self) -> int:
        """The total number of dropped lines, reported or not."""
        return self._lost

    def put(self, event: dict[str, Any], size: int) -> None:
        """Append a line of about ``size`` bytes; while dropping, count it as lost."""
        if self._dropping:
            self._unannounced += 1
            self._lost += 1
        else:
            self._lines.append((event, size))
            self._bytes += size

    def put_last(self, event: dict[str, Any]) -> None:
        """Set the final event, which follows all lines and is never dropped."""
        self._last = event

    def batch(self) -> Batch | None:
        """Return the next batch without removing it, or ``None`` if the queue is empty."""
        events: list[dict[str, Any]] = []
        announced = 0
        if self._unannounced:
            if self._announcement is None:
                event = {"type": "output_lost", "data": {"lines": self._unannounced}}
                self._announcement = event, self._unannounced
            event, announced = self._announcement
            events.append(event)
        lines = size = 0
        for event, event_bytes in self._lines:
            size += event_bytes
            if lines and (lines >= self._batch_events or size > self._batch_bytes):
                break
            events.append(event)
            lines += 1
        complete = lines == len(self._lines) and announced == self._unannounced
        last = self._last if complete else None
        if last is not None:
            events.append(last)
        return Batch(events, lines, announced, last is not None) if events else None

    def published(self, batch: Batch) -> None:
        """Remove the latest batch and stop dropping lines."""
        self._unannounced -= batch.announced
        if batch.announced:
            self._announcement = None
        for _ in range(batch.lines):
            _, size = self._lines.popleft()
            self._bytes -= size
        if batch.last:
            self._last = None
        self._dropping = False

    def start_dropping(self) -> None:
        """Drop and count both queued and future lines."""
        self._dropping = True
        self._unannounced += len(self._lines)
        self._lost += len(self._lines)
        self._lines.clear()
        self._bytes = 0


class OutputSender:
    """Publishes a queue in batches. Use it from one event loop.

    After an outage of `retry_timeout` seconds, backpressure ends: the queue drops lines while `run`
    keeps retrying.

    Args:
        queue: the pending output.
        send: publishes a batch.
        retry_timeout: maximum seconds to block the producer during an outage.
        on_room: called when ``full`` has become false.
        on_wait: called during that time with the failure count, retry delay and reason.
        on_lost: called with the reason when dropping starts.
        clock: returns monotonic seconds.
        rng: returns a number in [0, 1), for jitter.
    """

    def __init__(
        self,
        queue: OutputQueue,
        send: Send,
        *,
        retry_timeout: float,
        on_room: Callable[[], None],
        on_wait: Callable[[int, float, str], None],
        on_lost: Callable[[str], None],
        clock: Callable[[], float] = monotonic,
        rng: Callable[[], float] = random.random,
    ) -> None:
        self._queue = queue
        self._send = send
        self._retry_timeout = retry_timeout
        self._on_room = on_room
        self._on_wait = on_wait
        self._on_lost = on_lost
        self._clock = clock
        self._rng = rng
        self._more = asyncio.Event()
        self._retry_now = asyncio.Event()
        self._finished = False
        self._abandoned = False
        self._refused = False
        self._outage_start: float | None = None

    @property
    def full(self) -> bool:
        """Whether the producer should pause."""
        return self._queue.full

    def put(self, event: dict[str, Any], size: int) -> None:
        """Append a line of about ``size`` bytes; never blocks."""
        self._queue.put(event, size)
        self._more.set()

    def finish(self, last: dict[str, Any]) -> None:
        """Queue the final event. `run` returns once everything is published or dropped."""
        self._queue.put_last(last)
        self._finished = True
        self._more.set()
        self._retry_now.set()

    def abandon(self) -> None:
        """Stop retrying. If the server is unavailable, pending and later lines count as lost."""
        self._abandoned = True
        self._retry_now.set()

    async def run(self) -> bool:
        """Publish until the queue is finished, and return whether the final event was published.

        Cancellation leaves the queue intact; the batch in flight may have been published.
        """
        attempt = 0
        while True:
            batch = self._queue.batch()
            if batch is None or self._refused:
                if self._finished:
                    break
                self._more.clear()
                await self._more.wait()
                continue
            try:
                await self._send(batch.events)
            except RejectedError as refusal:
                self._refused = True
                self._start_dropping(str(refusal))
            except RetryableError as error:
                attempt += 1
                if not await self._back_off(error, attempt):
                    self._queue.start_dropping()
                    self._on_room()
                    return False
            else:
                attempt = 0
                self._outage_start = None
                self._queue.published(batch)
                self._on_room()
        return not self._refused

    async def _back_off(self, error: RetryableError, attempt: int) -> bool:
        """Wait before the next attempt. Return ``False`` to give up."""
        if self._abandoned:
            return False
        now = self._clock()
        if self._outage_start is None:
            self._outage_start = now
        left = self._outage_start + self._retry_timeout - now
        delay = retry_delay(attempt, error.retry_after, self._rng)
        if left > 0:
            delay = min(delay, left)
            self._on_wait(attempt, delay, str(error))
        else:
            if not self._queue.dropping:
                self._start_dropping(str(error))
            if self._finished:
                return False
        # Retry immediately when the producer finishes.
        self._retry_now.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self._retry_now.wait()
        return not self._abandoned

    def _start_dropping(self, why: str) -> None:
        self._queue.start_dropping()
        self._on_lost(why)
        self._on_room()
