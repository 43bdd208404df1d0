"""The order in which streams that are behind get their turns."""

from __future__ import annotations

from collections import OrderedDict, deque
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Hashable

    from tidegate.stream.engine.group import Work


class CatchUpQueue:
    """A queue per channel. The channels take turns, so a crowd delays only its own channel.

    Within a channel, a stream keeps its turn until it has caught up or has to wait. If all advanced
    together, each could be slower than the channel, and none would ever reach its group.
    """

    def __init__(self) -> None:
        self._queues: OrderedDict[Hashable, deque[Work]] = OrderedDict()  # none is empty

    def __bool__(self) -> bool:
        return bool(self._queues)

    def add(self, stream: Work, channel: Hashable, *, keeps_turn: bool) -> None:
        """Queue a stream after the others of its channel, or before them if it `keeps_turn`."""
        queue = self._queues.setdefault(channel, deque())
        if keeps_turn:
            queue.appendleft(stream)
        else:
            queue.append(stream)

    def pop(self) -> Work:
        """Remove and return the first stream of the next channel."""
        channel, queue = self._queues.popitem(last=False)
        stream = queue.popleft()
        if queue:
            self._queues[channel] = queue
        return stream
