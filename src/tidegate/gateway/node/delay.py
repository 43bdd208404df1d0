"""Finds the reauthorizations that a node has missed because it delayed a channel's subscribe.

The waiting clients were authorized before that delay. A client that resumes reads the events of
that time anyway, so its pages are checked. The other clients share a search of the history.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.node.reader import CALL_SECONDS, READ_LIMIT
from tidegate.gateway.publish.publishing import read_publish_time
from tidegate.gateway.publish.reauthorization import reauthorizes
from tidegate.gateway.subscription.follower import LIVE

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import HistoryPage, Publication
    from tidegate.gateway.node.reader import ReaderHost
    from tidegate.gateway.subscription.follower import ChannelFollower


class SubscribeDelay:
    """Starts when a channel's subscribe is deferred, or has to be retried."""

    __slots__ = (
        "_channel",
        "_history_size",
        "_host",
        "_is_clear",
        "_search_task",
        "_since_ms",
        "followers",
    )

    def __init__(self, channel: str, history_size: int, host: ReaderHost, since_ms: int) -> None:
        self.followers: set[ChannelFollower] = set()  # those that have waited; set by the channel
        self._history_size = history_size
        self._channel = channel
        self._host = host
        self._since_ms = since_ms
        self._search_task: asyncio.Task[None] | None = None
        self._is_clear = False  # set by a search that has completed, and found no mark

    def is_replaying(self) -> bool:
        """Return whether any follower that has waited is behind. Forget the others."""
        self.followers = {follower for follower in self.followers if follower.state is not LIVE}
        return bool(self.followers)

    def may_have_mark(self, page: HistoryPage) -> bool:
        """Return whether a page has a mark from after the delay's start, or may have lost one."""
        events = page.publications
        is_full = len(events) >= self._history_size
        if is_full and all(event.prev and self._is_recent(event) for event in events):
            return True
        return any(reauthorizes(event) and self._is_recent(event) for event in events)

    async def rule_out_marks(self) -> bool:
        """Return whether the history certainly has no such mark. Subscribe first."""
        if self._search_task is None:
            self._search_task = self._host.start_task(self._search, "search for marks")
        await asyncio.wait([self._search_task])
        return self._is_clear

    async def _search(self) -> None:
        for limit in 1, 16, READ_LIMIT:  # the newest event is usually old enough
            try:
                async with asyncio.timeout(CALL_SECONDS):
                    page = await self._host.broker.history(
                        self._channel, limit=limit, newest_first=True
                    )
            except (BrokerUnavailable, TimeoutError):
                return
            if self.may_have_mark(page):
                return
            if page.complete or not all(map(self._is_recent, page.publications)):
                self._is_clear = True
                return

    def _is_recent(self, event: Publication) -> bool:
        return (read_publish_time(event) or 0) >= self._since_ms
