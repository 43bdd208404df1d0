"""Limits the readers of runs that skip the node's queue of joins."""

from __future__ import annotations

from collections import OrderedDict
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.gateway.subscription.subscription import Subscription


_MAX_URGENT: Final = 32
"""The number of places. Lookups would time out behind a whole wave's reads."""


class UrgentJoins:
    """Places for joins that skip the queue, so that a first token does not wait for a crowd.

    A join without a place enters the node's queue, and leaves it early if a place becomes free.
    """

    def __init__(self) -> None:
        # Readers' subscriptions with and without a place. `release` removes them.
        self._urgent: set[Subscription] = set()
        self._queued: OrderedDict[Subscription, Node] = OrderedDict()

    def lacks_place(self, stream: Subscription) -> bool:
        """Return whether a stream has entered the queue because no place was free."""
        return stream in self._queued

    def subscribe(self, node: Node, request: StreamRequest) -> Subscription:
        """Start a join, which is urgent if a place is free."""
        # Only NATS makes all reads wait for the same turns. Any other broker may have one silent
        # shard or locked channel, whose readers would take the queue's slots from healthy streams.
        if not getattr(node.broker, "_reads_take_turns", False):
            return node.subscribe(request, urgent=True)
        self._fill_places()
        has_place = len(self._urgent) < _MAX_URGENT
        stream = node.subscribe(request, urgent=has_place)
        if has_place:
            self._urgent.add(stream)
        else:
            self._queued[stream] = node
        return stream

    def release(self, stream: Subscription) -> None:
        """Forget a stream that has joined or ended, and pass on its place. Idempotent."""
        self._queued.pop(stream, None)
        if stream in self._urgent:
            self._urgent.remove(stream)
            self._fill_places()

    def _fill_places(self) -> None:
        # A place is free once the broker has responded, however slowly its client reads.
        self._urgent = {stream for stream in self._urgent if stream.is_joining}
        while self._queued and len(self._urgent) < _MAX_URGENT:
            stream, node = self._queued.popitem(last=False)
            if stream.is_queued and stream.is_joining and not (stream.refused or stream.ended):
                self._urgent.add(stream)
                node.joins.subscribe(stream, can_wait=False)
                node.joins.start(stream)
