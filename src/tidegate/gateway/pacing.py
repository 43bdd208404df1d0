"""Publishing no faster than those who read in this process can follow."""

from __future__ import annotations

import asyncio
from collections import deque
from typing import Final

__all__ = ["TURN_BYTES", "TURN_EVENTS", "Pacer"]

TURN_EVENTS: Final = 64
"""The maximum number of events published per event loop iteration."""

TURN_BYTES: Final = 512 * 1024
"""The byte limit per iteration. The first chunk is always admitted."""


class Pacer:
    """Makes publishers yield to local readers, preserving call order. Bound to one event loop.

    An in-process broker may never suspend its caller. Without pacing, a publish loop or a large
    ``gather`` would overflow every backlog, however fast the clients read.
    """

    def __init__(self) -> None:
        self._events = 0
        self._bytes = 0
        self._scheduled = False
        self._waiting: deque[tuple[asyncio.Future[None], int, int]] = deque()
        self._pending = 0

    async def admit(self, events: int, size: int) -> None:
        """Reserve ``events`` and ``size`` bytes, suspending only if this iteration is full."""
        # Do not overtake callers that were admitted but have not resumed yet.
        if not self._pending and self._fits(events, size):
            self._events += events
            self._bytes += size
            self._schedule()
            return
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.append((turn, events, size))
        self._pending += 1
        try:
            await turn
        finally:
            self._pending -= 1

    def _fits(self, events: int, size: int) -> bool:
        return not self._events or (
            self._events + events <= TURN_EVENTS and self._bytes + size <= TURN_BYTES
        )

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._scheduled = False
        self._events = self._bytes = 0
        while self._waiting:
            turn, events, size = self._waiting[0]
            if not turn.done():
                if not self._fits(events, size):
                    break
                self._events += events
                self._bytes += size
                turn.set_result(None)
            self._waiting.popleft()
        if self._events:
            # Runs after the callers just admitted, so their events count in this iteration.
            self._schedule()
