"""Reads a finished run back from the broker, so that it reports success only if nothing is lost."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING

from tidegate.errors import BrokerUnavailable

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import HistoryPage
    from tidegate.runs.backpressure import Backpressure
    from tidegate.runs.log import RunLog


class Verification:
    """One run's reads, and how long the broker has left them without a response.

    It retries without a limit. Its producer cancels it when `measure_silence` is too long.

    Args:
        log: the runs in the broker.
        backpressure: gives the node's runs their turns to read.
        turn_seconds: see `Backpressure.take_read_turn`.
        busy_seconds: for how long other runs' progress excuses a missing page.
        retry_seconds: the pause after a failed read.
    """

    def __init__(
        self,
        log: RunLog,
        backpressure: Backpressure,
        *,
        turn_seconds: float,
        busy_seconds: float,
        retry_seconds: float,
    ) -> None:
        self._log = log
        self._backpressure = backpressure
        self._turn_seconds = turn_seconds
        self._busy_seconds = busy_seconds
        self._retry_seconds = retry_seconds
        # Since when the current page is missing. ``None`` until its first turn, and between pages.
        self._silent_since: float | None = None
        self._busy_until = 0.0  # Until when other runs' pages excuse that.
        self._has_read_failed = False  # The broker has failed a call for this page.

    async def is_complete(self, channel: str, last: int) -> bool:
        """Return whether the broker still has every record up to number ``last``."""
        try:
            return await self._log.is_complete(channel, last, self._read_page)
        finally:
            self._silent_since = None

    def discount(self, seconds: float, now: float) -> None:
        """Do not blame the broker for time in which the event loop was blocked."""
        if self._silent_since is not None:
            self._silent_since = min(now, self._silent_since + seconds)

    def measure_silence(self, now: float) -> float:
        """Note other runs' progress, and return how long the page has been missing since then."""
        if self._silent_since is None:
            return 0.0
        if not self._has_read_failed:
            # A page can take many round trips. While other runs get theirs, the node is only busy.
            progress_at = max(self._backpressure.page_at, self._log.joined_at)
            self._silent_since = max(self._silent_since, min(progress_at, self._busy_until))
        return now - self._silent_since

    async def _read_page(self, channel: str, *, after: str | None, limit: int) -> HistoryPage:
        broker = self._log.gateway.node.broker
        self._has_read_failed = False
        while True:
            with suppress(BrokerUnavailable):
                async with self._backpressure.take_read_turn(self._turn_seconds):
                    if self._silent_since is None:
                        self._silent_since = asyncio.get_running_loop().time()
                        self._busy_until = self._silent_since + self._busy_seconds
                    page = await broker.history(channel, after=after, limit=limit)
                    self._silent_since = None
                    return page
            self._has_read_failed = True
            await asyncio.sleep(self._retry_seconds)
