"""Decides when evaluations start: functions take turns for the slots, and pause between turns.

After an evaluation, its function starts no other for twice as long as that took. So a function with
any number of bindings is busy for a third of the time. Functions that are busy together share that
third, and each pauses for longer. A quick function never has to make up for a slow one's time.

Once a process has evaluated two functions, neither can take every slot.

A function's bindings wait in order. An urgent one, for which a client is waiting, overtakes the
others. Urgent bindings get every second turn, so that a flood of them cannot starve the others.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Hashable

STALL_SECONDS: Final = 30.0
_ROUND_PER_EVALUATION: Final = 3
_MAX_PAUSE: Final = 10.0
_MAX_IDLE_PAUSE: Final = 0.25
"""For a function with no queue, so that one slow binding does not hold up its quick ones."""


class Stalled(Exception):
    """A function has had no turn for `STALL_SECONDS`, because no slot was returned."""


@dataclass(slots=True)
class _Function:
    """A function that is waiting, running or pausing.

    Attributes:
        waiting: its bindings, the oldest first. Each future is resolved when it gets a slot.
        urgent: those of them that may overtake, the oldest first.
        was_urgent: the last turn went to the first of ``urgent``.
        running: how many slots it has.
        cost: the seconds of its last evaluation.
        resumes_at: when its pause ends.
        granted_at: when it last got a slot.
    """

    waiting: OrderedDict[Hashable, asyncio.Future[None]] = field(default_factory=OrderedDict)
    urgent: OrderedDict[Hashable, None] = field(default_factory=OrderedDict)
    was_urgent: bool = False
    running: int = 0
    cost: float = 0.0
    resumes_at: float = 0.0
    granted_at: float = 0.0

    def pop_next(self) -> asyncio.Future[None]:
        """Remove the binding whose turn it is, and return its future."""
        self.was_urgent = bool(self.urgent) and not self.was_urgent
        queue = self.urgent if self.was_urgent else self.waiting
        return self.remove(next(iter(queue)))

    def remove(self, binding: Hashable) -> asyncio.Future[None]:
        """Remove a waiting binding, and return its future."""
        self.urgent.pop(binding, None)
        return self.waiting.pop(binding)


class Scheduler:
    """Hands out ``slots`` in one event loop."""

    def __init__(self, slots: int) -> None:
        self._free = slots  # those that no evaluation holds
        self._functions: OrderedDict[Hashable, _Function] = OrderedDict()  # the next in turn first
        self._slots = slots
        self._slots_each = slots  # the most that one function may hold
        self._first_key: Hashable | None = None  # any other lowers `_slots_each` permanently
        self._timer: asyncio.TimerHandle | None = None  # for the end of a pause

    def can_start_within(self, key: Hashable, seconds: float, *, is_urgent: bool) -> bool:
        """Return whether an evaluation of a function, which may be waiting, can start soon."""
        function = self._functions.get(key) or _Function()
        if is_urgent and function.cost and (function.running or self._free):
            turns = 2 * (len(function.urgent) + 1)
            queue_seconds = _ROUND_PER_EVALUATION * function.cost * turns / self._slots_each
            if max(function.resumes_at - monotonic(), 0) + queue_seconds < seconds:
                return True
        available = min(self._free, self._slots_each - function.running)
        has_slots = available >= max(len(function.waiting), 1)
        return has_slots and function.resumes_at < monotonic() + seconds

    def hurry(self, key: Hashable, binding: Hashable) -> None:
        """Make a binding urgent, if it is waiting."""
        function = self._functions.get(key)
        if function is not None and binding in function.waiting:
            function.urgent[binding] = None

    @asynccontextmanager
    async def take_turn(
        self, key: Hashable, binding: Hashable, *, is_urgent: bool
    ) -> AsyncIterator[None]:
        """Hold a slot for an evaluation of the function ``key``. Raises `Stalled`."""
        if self._first_key is None:
            self._first_key = key
        elif key != self._first_key:
            self._slots_each = max(self._slots - 1, 1)
        function = self._functions.get(key)
        if function is None:
            function = _Function()
            self._functions[key] = function
            self._functions.move_to_end(key, last=False)  # the others have had a turn
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        function.waiting[binding] = turn
        if is_urgent:
            function.urgent[binding] = None
        self._dispatch()
        try:
            # A long queue is no failure while it moves.
            while not turn.done():
                await asyncio.wait([turn], timeout=STALL_SECONDS)
                if not turn.done() and monotonic() - function.granted_at >= STALL_SECONDS:
                    raise Stalled
            started = monotonic()
            try:
                yield
            finally:
                self._pause(function, monotonic() - started)
        finally:
            if turn.done():
                function.running -= 1
                self._free += 1
            else:
                function.remove(binding)
            self._dispatch()

    def _pause(self, function: _Function, cost: float) -> None:
        function.cost = cost
        round_cost = sum(min(other.cost, cost) for other in self._functions.values())
        longest = _MAX_PAUSE if function.waiting else _MAX_IDLE_PAUSE
        pause = min(_ROUND_PER_EVALUATION * round_cost - cost, longest)
        function.resumes_at = max(function.resumes_at, monotonic() + pause)

    def _dispatch(self) -> None:
        now = monotonic()
        while self._free:
            key = self._find_next(now)
            if key is None:
                break
            function = self._functions[key]
            self._functions.move_to_end(key)
            function.pop_next().set_result(None)
            function.running += 1
            self._free -= 1
            function.granted_at = now

        resumptions = []
        for key, function in list(self._functions.items()):
            if function.waiting and function.resumes_at > now:
                resumptions.append(function.resumes_at)
            elif not function.waiting and not function.running and function.resumes_at <= now:
                del self._functions[key]
        if self._timer is not None:
            self._timer.cancel()
        if resumptions:
            loop = asyncio.get_running_loop()
            self._timer = loop.call_later(min(resumptions) - now, self._dispatch)

    def _find_next(self, now: float) -> Hashable | None:
        for key, function in self._functions.items():
            if (
                function.waiting
                and function.resumes_at <= now
                and function.running < self._slots_each
            ):
                return key
        return None
