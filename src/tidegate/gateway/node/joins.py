"""Bounds the joins that use the broker at once, and enforces the deadlines of all joins.

When a node is lost, its clients reconnect together. If all their joins shared the broker, most
would time out half done. So a channel needs a slot for its subscribe and its first reads, and joins
wait for slots in order of arrival.

A queued stream has already joined its channels, and counts towards their limits. Only its broker
calls are held back: it starts no subscribe and no history read. A call that another stream starts
on the same channel serves it too, so it may leave the queue early.

A slot is in use until the broker has responded to the follower that took it. A snapshot does not
count, and neither do later pages, which depend on how fast the client reads.

The response puts the stream's replay into the engine's queue, which live events share. `JoinQueue`
enters that queue behind it, and admits further joins only on its turn. So replays cannot pile up.
"""

from __future__ import annotations

import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, NamedTuple, cast

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.node.reader import CALL_SECONDS
from tidegate.gateway.node.ring import Phase
from tidegate.gateway.subscription.follower import PendingRead
from tidegate.stream.engine import engine_of_loop
from tidegate.stream.opening import OpeningRefused

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.gateway.node.hub import Hub
    from tidegate.gateway.node.local import LocalChannel
    from tidegate.gateway.node.ring import ChannelRing
    from tidegate.gateway.subscription.follower import ChannelFollower
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.stream import Drain


MAX_JOINS: Final = 128
"""The number of slots. More make larger batches for the broker, but delay open streams longer."""

MAX_WAIT: Final = 39.0
"""The seconds after which a queued join fails. The node checks each second, so none exceeds 40."""

_STALLED_SECONDS: Final = 1.0

_SILENT: Final = "the broker did not respond in time"
_OVERLOADED: Final = "too many clients are connecting to this node; retry later"
_DRAINING: Final = "the server is shutting down; retry later"


class _Join(NamedTuple):
    arrived_at: float
    timeout: float
    drain: Drain | None


@dataclass(slots=True)
class _Slot:
    follower: ChannelFollower
    taken_at: float
    expires_at: float
    """When it is freed without a response, so that broken channels cannot block the others."""


class JoinQueue:
    """Starts the broker calls of a node's new streams. Bound to the node's event loop.

    Each queued join is an open stream, so the limits on streams also bound the queue.
    """

    def __init__(self, hub: Hub, monotonic: Callable[[], float]) -> None:
        self._hub = hub
        self._monotonic = monotonic
        # The streams whose deadlines `expire` enforces, and those of them that wait for slots.
        self._joining: dict[Subscription, _Join] = {}
        self._waiting: OrderedDict[Subscription, _Join] = OrderedDict()
        self._slots: dict[ChannelRing, _Slot] = {}  # those in use
        self._spare = 0  # further slots while a subscribe is stalled; see `_count_spare_slots`
        # When the broker last completed a slot's work, and how long that slot was in use.
        self._answered_at = -math.inf
        self._slot_seconds = 0.0
        self.queued = False  # it is in the engine's queue; the engine sets and clears this

    @property
    def is_full(self) -> bool:
        """Whether a new join that needs a slot has to wait."""
        return bool(self._waiting) or len(self._slots) >= MAX_JOINS + self._spare

    def add(
        self, stream: Subscription, *, urgent: bool, timeout: float, drain: Drain | None
    ) -> None:
        """Start or queue a stream that has joined its channels; see `Node.subscribe`."""
        if not stream.undecided:
            return
        now = self._monotonic()
        if stream.is_queued and self._list_missing_slots(stream):
            self._joining[stream] = self._waiting[stream] = _Join(now, timeout, drain)
            return
        self._joining[stream] = _Join(now, CALL_SECONDS, drain)
        if not urgent:
            self._take_slots(stream, now)
        self.start(stream)

    def start(self, stream: Subscription) -> None:
        """Start a stream's broker calls, whether or not it has slots."""
        self._waiting.pop(stream, None)
        stream.is_queued = False
        for follower in stream.followers:
            channel = cast("LocalChannel", follower.channel)
            if channel.phase is not Phase.READY:
                self._hub.subscribe(channel)
            elif follower.pending_read is not None:
                channel.wait(follower)

    def remove(self, stream: Subscription) -> None:
        """Forget a closed stream. Its slots stay in use, because the broker still works on them."""
        self._joining.pop(stream, None)
        self._waiting.pop(stream, None)

    # -- slots -----------------------------------------------------------------------------

    def _list_missing_slots(self, stream: Subscription) -> dict[ChannelRing, ChannelFollower]:
        missing: dict[ChannelRing, ChannelFollower] = {}
        for follower in stream.followers:
            channel = cast("LocalChannel", follower.channel)
            if channel not in self._slots and _needs_broker(channel, follower):
                missing[channel] = follower
        return missing

    def _take_slots(self, stream: Subscription, now: float) -> None:
        # All at once, even beyond the bound: a stream sends nothing until all its channels start.
        for channel, follower in self._list_missing_slots(stream).items():
            self._slots[channel] = _Slot(follower, now, now + CALL_SECONDS)

    def on_response(self, channel: ChannelRing) -> None:
        """Note that a subscribe or read has succeeded, and its followers have the result."""
        slot = self._slots.get(channel)
        if slot is None:
            return
        now = self._monotonic()
        if _needs_broker(channel, slot.follower):
            slot.expires_at = now + CALL_SECONDS
            return
        self._answered_at = now
        self._slot_seconds = now - slot.taken_at
        self.release(channel)

    def on_failure(self, channel: ChannelRing) -> None:
        """Leave the slot to `expire`. If it were freed now, a short outage would admit everyone."""
        slot = self._slots.get(channel)
        if slot is not None:
            slot.expires_at = -math.inf

    def release(self, channel: ChannelRing) -> None:
        """Free a channel's slot, if it has one."""
        if self._slots.pop(channel, None) is not None and self._waiting:
            engine_of_loop().enqueue(self)

    # -- the engine's work item ------------------------------------------------------------

    def work(self, _until: float) -> bool:
        """Admit the oldest joins, now that the engine has written the earlier replays."""
        now = self._monotonic()
        while self._waiting and len(self._slots) < MAX_JOINS + self._spare:
            stream, join = self._waiting.popitem(last=False)
            # Under a lasting overload, the oldest join is always close to its deadline. Starting
            # such joins would keep the broker busy without completing any.
            margin = min(2 * self._slot_seconds, join.timeout / 4)
            if now + margin >= join.arrived_at + join.timeout:
                stream.fail_join(BrokerUnavailable(_OVERLOADED))
            else:
                self._take_slots(stream, now)
                self.start(stream)
        return True

    def disconnect(self) -> None:
        """Do nothing after a failure of `work`: each join has its deadline."""

    # -- deadlines -------------------------------------------------------------------------

    def expire(self) -> None:
        """Fail overdue joins, refuse queued joins at a drain, and free failed slots."""
        now = self._monotonic()
        for stream, join in list(self._joining.items()):
            if not stream.undecided:
                self.remove(stream)
            elif stream.is_queued and join.drain is not None and join.drain.draining:
                stream.refuse(OpeningRefused("draining", _DRAINING))
            elif now >= max(join.arrived_at, self._answered_at) + CALL_SECONDS:
                stream.fail_join(BrokerUnavailable(_SILENT))
            elif now >= join.arrived_at + join.timeout:
                stream.fail_join(BrokerUnavailable(_OVERLOADED if stream.is_queued else _SILENT))
        for channel, slot in list(self._slots.items()):
            if now >= slot.expires_at:
                self.release(channel)
        self._spare = self._count_spare_slots(now)
        if self._spare:
            engine_of_loop().enqueue(self)

    def _count_spare_slots(self, now: float) -> int:
        """Replace some of the slots whose subscribe is stalled.

        One call can cover every slot, and waits for its slowest channel, as for a locked row.
        That channel would otherwise stop the whole queue.
        """
        stalled = 0
        for channel, slot in self._slots.items():
            if channel.phase is Phase.SUBSCRIBING and now >= slot.taken_at + _STALLED_SECONDS:
                stalled += 1
        return min(stalled, MAX_JOINS // 2)


def _needs_broker(channel: ChannelRing, follower: ChannelFollower) -> bool:
    if channel.phase is not Phase.READY:
        return True
    return follower.pending_read not in (None, PendingRead.SNAPSHOT)
