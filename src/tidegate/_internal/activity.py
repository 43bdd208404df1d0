"""Lets an unused process sleep, so that it sends its database nothing.

A process is awake, falling asleep, asleep or waking. Only the first counts as `Activity.awake`.
One task takes the `Sleeper` parts through the other three, so their calls never overlap. A use
during that time lets the parts finish falling asleep, and then wakes them at once.
"""

from __future__ import annotations

import asyncio
import logging
from abc import ABC, abstractmethod
from contextlib import contextmanager
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.health import describe_problem
from tidegate._internal.tasks import wait_for_event
from tidegate.errors import BrokerUnavailable, TidegateError

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterator


SLEEP_AFTER = 10.0
"""Seconds from the last use until the process sleeps."""

_POLL_FACTOR: Final = 7.5
"""After a poll, it waits this many times as long. Another poll is likely, and sleeping and waking
once cost about as many statements as staying awake for that time."""

MAX_SLEEP: Final = 3600.0
"""Then it wakes anyway, to relay the rows that came without a notification and to clean up."""

_LOG: Final = logging.getLogger("tidegate.gateway")
_ASK_AGAIN: Final = 2.0
_RETRY: Final = 0.5
_WAKE_TIMEOUT: Final = 10.0


class Sleeper(ABC):
    """A part whose periodic work can stop. Inheriting from this class opts in."""

    @abstractmethod
    async def plan_sleep(self) -> float:
        """Return for how many seconds it can sleep; 0 if it has to stay awake."""

    @abstractmethod
    async def sleep(self) -> None:
        """Stop all periodic I/O."""

    @abstractmethod
    async def wake(self) -> None:
        """Catch up and continue. It is repeated until all parts succeed, also without `sleep`."""


class Activity:
    """Tracks a gateway's use, and puts it to sleep together with its relays.

    Args:
        start_task: runs work in a task that the caller owns.

    Attributes:
        awake: whether streams may be admitted.
        problem: why the last attempt to wake failed, until one succeeds.
        parts: the gateway's, in the order in which they wake.
        relays: they wake last, and fall asleep first. Without one, the process never sleeps.
        uses: functions that return whether something, such as a stream, is using the process.
    """

    def __init__(
        self, start_task: Callable[[Callable[[], Awaitable[object]], str], asyncio.Task[None]]
    ) -> None:
        self._start_task = start_task
        self._holds = 0  # open `keep_awake` blocks
        self.awake = True
        self.relays: list[Sleeper] = []
        self.reset()

    def reset(self) -> None:
        """Drop the parts of a gateway that starts again, possibly in another event loop."""
        self.parts: list[Sleeper] = []
        self.uses: list[Callable[[], object]] = [lambda: self._holds]
        self._task: asyncio.Task[None] | None = None
        self._used = asyncio.Event()  # set by any use since the task started
        self._attempted = asyncio.Event()  # set and replaced after each attempt to wake
        self._polled_until = 0.0  # it stays awake until then; set by `note_poll`
        self.problem: str | None = None
        self.touch()
        if not self.relays:
            self.awake = True
        elif not self.awake:  # they have outlived the gateway
            self._task = self._start_task(self._wake_up, "wake")

    def touch(self) -> None:
        """Note a use. A sleeping process starts to wake."""
        self._sleep_at = monotonic() + SLEEP_AFTER
        self._used.set()

    def note_poll(self) -> None:
        """Stay awake for the next poll, which comes late if the tab is hidden or workers many."""
        self._polled_until = monotonic() + _POLL_FACTOR * SLEEP_AFTER

    async def wake(self) -> None:
        """Note a use, and wait until the process is awake.

        Raises:
            BrokerUnavailable: it cannot catch up now. It keeps trying.
        """
        self.touch()
        if not self.awake:
            await wait_for_event(self._attempted, _WAKE_TIMEOUT)
        if not self.awake:
            raise BrokerUnavailable(self.problem or "the broker did not respond in time")

    @contextmanager
    def keep_awake(self) -> Iterator[None]:
        """Count a block as a use."""
        self._holds += 1
        self.touch()
        try:
            yield
        finally:
            self._holds -= 1
            self.touch()

    def check(self) -> None:
        """Try to sleep if the last use is long enough ago. Call it every second."""
        if self.is_used():
            self.touch()
        running = self._task is not None and not self._task.done()
        if self.relays and not running and monotonic() >= max(self._sleep_at, self._polled_until):
            self._used.clear()
            self._task = self._start_task(self._sleep_until_used, "sleep")

    def is_used(self) -> bool:
        """Return whether a lasting use, such as a stream, is going on."""
        return any(use() for use in self.uses)

    async def _sleep_until_used(self) -> None:
        seconds = await self._plan_sleep()
        if seconds < _ASK_AGAIN or self._used.is_set() or self.is_used():
            self._sleep_at = max(self._sleep_at, monotonic() + min(_ASK_AGAIN, SLEEP_AFTER))
            return
        self.awake = False
        try:
            for part in reversed(self.parts + self.relays):
                await part.sleep()
        except Exception as error:  # noqa: BLE001 - the parts' own jobs report a lasting fault
            _LOG.debug("Cannot sleep: %r", error, exc_info=not isinstance(error, TidegateError))
        else:
            _LOG.debug("Unused, so sleeping for up to %.0f s.", seconds)
            await wait_for_event(self._used, seconds)
        await self._wake_up()

    async def _wake_up(self) -> None:
        while not await self._try_to_wake():  # noqa: ASYNC110
            await asyncio.sleep(_RETRY)
        _LOG.debug("Awake.")
        self.touch()

    async def _plan_sleep(self) -> float:
        seconds = MAX_SLEEP
        try:
            for part in self.parts + self.relays:
                if not (seconds := min(seconds, await part.plan_sleep())):
                    break
        except TidegateError:  # a process with a fault stays awake, to report and repair it
            return 0.0
        return seconds

    async def _try_to_wake(self) -> bool:
        try:
            for part in self.parts + self.relays:
                if part in self.parts + self.relays:  # it may have stopped meanwhile
                    await part.wake()
            self.awake = True
            self.problem = None
        except Exception as error:  # noqa: BLE001 - tried again
            if self.problem is None:
                trace = not isinstance(error, TidegateError)
                _LOG.warning("Cannot catch up after sleeping, retrying: %s", error, exc_info=trace)
            self.problem = describe_problem(error)
        attempted = self._attempted
        self._attempted = asyncio.Event()
        attempted.set()
        return self.awake
