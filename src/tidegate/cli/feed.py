"""Publishes what waits in an `OutputQueue`, and tries again while the server is away."""

from __future__ import annotations

import asyncio
import contextlib
import random
import time
from collections import deque
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tidegate.cli.publisher import Away, Refused, retry_delay

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.cli.publisher import Send

__all__ = ["Batch", "Feed", "OutputQueue"]


@dataclass(frozen=True, slots=True)
class Batch:
    """What goes into one request.

    Attributes:
        events: ``{"type", "data"?, "meta"?}``, in order.
        lines: how many of the queue's first lines are among them.
        announced: how many lost lines the first event tells of; 0 if it is no such event.
        last: the last event of all is among them.
    """

    events: list[dict[str, Any]]
    lines: int
    announced: int
    last: bool


class OutputQueue:
    """Lines as events, first in, first out, and one event that comes after all of them.

    It never refuses one: whoever fills it looks at ``full`` and stops its source, so that the
    queue holds at most its bounds and what one read of the source brings. After `start_dropping`
    it takes no lines, until a batch was published again; what it did not take is announced by an
    event ``output_lost`` with ``{"lines": N}`` in the place where those lines would be. An event
    that was in a batch is in the next one as the same object until it is published: who tries
    again does not make another event of it.

    Args:
        max_events: lines from which on the queue is full.
        max_bytes: bytes from which on it is full.
        batch_events: the most lines of a batch.
        batch_bytes: the most bytes of a batch, but a single line may be larger.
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
        """Whether the source should be stopped for now."""
        return len(self._lines) >= self._max_events or self._bytes >= self._max_bytes

    @property
    def dropping(self) -> bool:
        """Whether lines are counted instead of taken."""
        return self._dropping

    @property
    def lost(self) -> int:
        """How many lines were dropped so far, announced or not."""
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
        """Set the event that comes after all lines. It is no line and never dropped."""
        self._last = event

    def batch(self) -> Batch | None:
        """Return what to publish next, without removing it; ``None`` if nothing waits."""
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
        """Remove the batch that `batch` returned last; lines are taken again."""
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
        """Drop and count the lines that wait, and those that come."""
        self._dropping = True
        self._unannounced += len(self._lines)
        self._lost += len(self._lines)
        self._lines.clear()
        self._bytes = 0


class Feed:
    """Empties a queue in batches; belongs to one event loop.

    When the server has been away for ``patience`` seconds, the source is held back no longer:
    the queue drops lines until the server is back, which `run` goes on to look for.

    Args:
        queue: what to publish.
        send: publishes a batch.
        patience: seconds that the source may be held back.
        on_room: called when ``full`` has become false.
        on_wait: called when the source may be held back: how many attempts in a row have failed,
            the seconds until the next one, and why.
        on_lost: called with a sentence when lines begin to be dropped.
        clock: a monotonic time in seconds.
        rng: uniform in [0, 1), for the spread of the delays.
    """

    def __init__(
        self,
        queue: OutputQueue,
        send: Send,
        *,
        patience: float,
        on_room: Callable[[], None],
        on_wait: Callable[[int, float, str], None],
        on_lost: Callable[[str], None],
        clock: Callable[[], float] = time.monotonic,
        rng: Callable[[], float] = random.random,
    ) -> None:
        self._queue = queue
        self._send = send
        self._patience = patience
        self._on_room = on_room
        self._on_wait = on_wait
        self._on_lost = on_lost
        self._clock = clock
        self._rng = rng
        self._more = asyncio.Event()
        self._hurry = asyncio.Event()
        self._finished = False
        self._abandoned = False
        self._refused = False
        self._away_since: float | None = None

    @property
    def full(self) -> bool:
        """Whether the source should be held back."""
        return self._queue.full

    def put(self, event: dict[str, Any], size: int) -> None:
        """Append a line of about ``size`` bytes; never blocks."""
        self._queue.put(event, size)
        self._more.set()

    def finish(self, last: dict[str, Any]) -> None:
        """Append the last event: `run` returns when all is published, or lost."""
        self._queue.put_last(last)
        self._finished = True
        self._more.set()
        self._hurry.set()

    def abandon(self) -> None:
        """Try no more, should the server be away: what waits, and what comes, counts as lost."""
        self._abandoned = True
        self._hurry.set()

    async def run(self) -> bool:
        """Publish until the last event is out.

        Cancelling it leaves the queue as it is; the batch under way may have been published.

        Returns:
            Whether the last event was published.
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
            except Refused as refusal:
                self._refused = True
                self._lose(str(refusal))
            except Away as away:
                attempt += 1
                if not await self._hold(away, attempt):
                    self._queue.start_dropping()
                    self._on_room()
                    return False
            else:
                attempt = 0
                self._away_since = None
                self._queue.published(batch)
                self._on_room()
        return not self._refused

    async def _hold(self, away: Away, attempt: int) -> bool:
        """Wait before the next attempt; return false if there is to be none."""
        if self._abandoned:
            return False
        now = self._clock()
        if self._away_since is None:
            self._away_since = now
        left = self._away_since + self._patience - now
        delay = retry_delay(attempt, away.retry_after, self._rng)
        if left > 0:
            delay = min(delay, left)
            self._on_wait(attempt, delay, str(away))
        else:
            if not self._queue.dropping:
                self._lose(str(away))
            if self._finished:
                return False
        # The end of the source is worth an attempt at once.
        self._hurry.clear()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay):
                await self._hurry.wait()
        return not self._abandoned

    def _lose(self, why: str) -> None:
        self._queue.start_dropping()
        self._on_lost(why)
        self._on_room()
