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
from tidegate.gateway.wire.position import number_of

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import HistoryPage, HistoryPolicy, Publication
    from tidegate.gateway.node.local import ChannelHost
    from tidegate.gateway.subscription.follower import ChannelFollower


class SubscribeDelay:
    """Starts when a channel's subscribe is deferred, or has to be retried."""

    __slots__ = (
        "_channel",
        "_host",
        "_is_clear",
        "_policy",
        "_search_task",
        "_since_ms",
        "followers",
    )

    def __init__(
        self, channel: str, policy: HistoryPolicy, host: ChannelHost, since_ms: int
    ) -> None:
        self.followers: set[ChannelFollower] = set()  # those that have waited; set by the channel
        self._policy = policy
        self._channel = channel
        self._host = host
        self._since_ms = since_ms
        self._search_task: asyncio.Task[None] | None = None
        self._is_clear = False  # set by a search that has completed, and found no mark

    def is_replaying(self) -> bool:
        """Return whether any follower that has waited is in its first replay. Forget the others."""
        self.followers = {follower for follower in self.followers if follower.is_replaying}
        return bool(self.followers)

    def may_have_mark(self, page: HistoryPage, *, has_oldest: bool) -> bool:
        """Return whether a page has a mark from after the delay's start, or may have lost one.

        ``has_oldest`` says that the history retains no event before the page's.
        """
        events = page.publications
        if all(event.prev and self._is_recent(event) for event in events):
            if len(events) >= self._policy.size:
                return True
            if has_oldest and self._may_have_dropped_recent_event(page):
                return True
        return any(reauthorizes(event) and self._is_recent(event) for event in events)

    def _may_have_dropped_recent_event(self, page: HistoryPage) -> bool:
        """Judge a history that retains only recent events, or none.

        An idle channel's history has usually expired long before the delay. A dropped event leaves
        only its position, whose number most brokers take from a clock.
        """
        if not page.head.position:
            return False
        if self._host.now_ms() - self._since_ms >= 1000 * self._policy.ttl:
            return True
        if not page.publications:
            return number_of(page.head.position) >= self._since_ms
        oldest = min(page.publications, key=lambda event: event.position)
        # If the numbers are not times, they do not enclose the delay's start.
        return not number_of(oldest.prev) < self._since_ms <= number_of(oldest.position)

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
            if self.may_have_mark(page, has_oldest=page.complete):
                return
            if page.complete or not all(map(self._is_recent, page.publications)):
                self._is_clear = True
                return

    def _is_recent(self, event: Publication) -> bool:
        return (read_publish_time(event) or 0) >= self._since_ms
