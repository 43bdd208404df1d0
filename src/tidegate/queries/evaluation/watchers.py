"""One subscription for all results whose queries have the same channels.

With a subscription per result, a query per user would read every event once per user.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Protocol

from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.audience import AudienceFrame

if TYPE_CHECKING:
    from tidegate.gateway.node.node import Node


Watchers = dict[frozenset[str], "Watcher"]


class Watched(Protocol):
    """The part of `SharedResult` that a watcher calls."""

    def note_change(self) -> None:
        """Count a change, and evaluate."""

    def end_streams(self) -> None:
        """Make every viewer reconnect, and leave the watcher."""


class Watcher:
    """Reports the events of ``channels``. Other results find it in ``watchers``."""

    def __init__(self, node: Node, channels: tuple[str, ...], watchers: Watchers) -> None:
        self._key = frozenset(channels)
        self._watchers = watchers
        self._results: dict[Watched, None] = {}
        # The results to notify of the next event. The others have yet to start an evaluation for an
        # earlier change, which will cover that event too.
        self._armed: dict[Watched, None] = {}
        self._is_open = False  # its ``stream_open`` has been read
        self._reading: asyncio.Handle | None = None  # a scheduled call of `read_changes`
        self.subscription = node.subscribe(StreamRequest(channels=channels), urgent=True)
        self.subscription.lead()
        self.subscription.has_client = True
        self.subscription.on_ready = self._read_soon
        if not self.subscription.denied:
            watchers[self._key] = self

    @property
    def can_be_joined(self) -> bool:
        """Whether it is still subscribed, and each channel has room for another subscriber."""
        for channel in self.subscription.channels:
            limit = channel.options.max_subscribers
            if limit is not None and channel.streams >= limit:
                return False
        return not self.subscription.backlog.closed

    def add(self, result: Watched) -> None:
        """Add a result. Joining counts as a change, now or with ``stream_open``."""
        if self._results:
            self.subscription.add_subscribers(1)  # each result counts towards the channels' limits
        self._results[result] = None
        if self._is_open:
            result.note_change()
        else:
            self.arm(result)

    def arm(self, result: Watched) -> None:
        """Notify a result of the next event."""
        self._armed[result] = None

    def remove(self, result: Watched) -> None:
        """Remove a result. Removing the last result ends the subscription."""
        del self._results[result]
        self._armed.pop(result, None)
        if self._results:
            self.subscription.add_subscribers(-1)
            return
        if self._watchers.get(self._key) is self:  # otherwise it was denied, or has been replaced
            del self._watchers[self._key]
        self.subscription.on_ready = None
        self.subscription.abort()

    def read_changes(self) -> None:
        """Report what the subscription has received, starting with its ``stream_open``."""
        self._reading = None
        subscription = self.subscription
        changed = False
        while (entry := subscription.take_entry()) is not None:
            changed = changed or not isinstance(entry.frame, AudienceFrame)
        if subscription.ended:  # for reauthorization, or by a fault; the clients reconnect
            for result in list(self._results):
                result.end_streams()
            return
        if changed:
            self._is_open = True
            armed = self._armed
            self._armed = {}
            for result in armed:
                result.note_change()
        if not subscription.arm():
            self._read_soon()

    def _read_soon(self) -> None:
        if self._reading is None:
            self._reading = asyncio.get_running_loop().call_soon(self.read_changes)
