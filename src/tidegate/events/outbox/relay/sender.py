"""How a lane hands a batch to its target."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from operator import is_
from typing import TYPE_CHECKING, Final

import msgspec

from tidegate.errors import BusStopped, QueueFull, TransportUnavailable
from tidegate.events.codec import decode
from tidegate.events.transports.base import Frame, rounds_by_key

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Hashable, Sequence

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.events.outbox.row import Row
    from tidegate.events.transports.base import BusContext

    Results = Sequence[BaseException | None]
    Effect = Callable[[AsyncConnection], Awaitable[object]]
    """More statements for the transaction that records a batch."""


UNAVAILABLE: Final = (TransportUnavailable, QueueFull, BusStopped, TimeoutError)
"""Errors that say nothing about the event, and so do not count as an attempt."""


class NotSent(TransportUnavailable):
    """The result for an event that has to wait for an earlier one."""

    def __init__(self) -> None:
        super().__init__("an earlier event with the same key or channel was not accepted")


class Item(msgspec.Struct, eq=False):
    """A row on its way to one target, with the state to store for it.

    Attributes:
        accepted: the channels that have the event.
        delay: seconds until the retry of a failed row.
        note: replaces the row's last error.
        event_id: the id before any middleware.
        sent_as: the id after middleware, if the event could be recognized.
        refused: the channels that failed in this attempt, as middleware named them.
    """

    row: Row
    status: str = "pending"
    attempts: int = 0
    accepted: list[str] = []
    delay: float = 0.0
    note: str | None = None
    event_id: str = ""
    sent_as: str = ""
    refused: list[str] = []

    @classmethod
    def load(cls, row: Row, target: str) -> Item:
        """Return the item with a row's stored state."""
        if row.delivered is None:
            return cls(row, row.status, row.attempts)
        state = row.states()[target]
        return cls(row, state.status, state.attempts, row.accepted_channels(target))

    def is_own(self, frame: Frame) -> bool:
        """Return whether a frame is this row's event, and not a copy or a guess."""
        return frame.envelope.id == self.sent_as

    def note_result(self, channel: str, error: BaseException | None) -> None:
        """Add a channel to `accepted` or `refused`."""
        if error is None:
            self.accepted.append(channel)
        else:
            self.refused.append(channel)


def decode_row(row: Row) -> Frame:
    """Return a row's event, or raise `UnknownPayload`."""
    envelope = decode(row.frame)
    return Frame(envelope, bytes(envelope.payload), tuple(row.channels.split()))


def order_keys(row: Row, *, by_channel: bool) -> list[Hashable]:
    """Rows that share one of these values are sent in order."""
    keys: list[Hashable] = [] if row.event_key is None else [(row.event_key,)]
    return [*keys, *row.channels.split()] if by_channel else keys


class Sender:
    """Publishes to any transport. A key gets one event per call, so a rejection keeps its order.

    Attributes:
        has_channels: rows are also ordered per channel, and a dead one leaves a gap.
        may_send: false once the lane has to stop.
    """

    has_channels = False

    def __init__(self, target: str, context: BusContext) -> None:
        self.may_send: Callable[[], bool] = lambda: True
        self._target = target
        self._context = context

    @property
    def partly_available(self) -> bool:
        """Whether some of the target's partitions are known to work while others do not."""
        return False

    def reset(self, lease_id: str) -> None:
        """Forget all state, because a batch was not recorded or another relay may have sent."""

    async def verify(self) -> None:
        """Repair what the target has lost, or raise."""

    async def is_intact(self) -> bool:
        """Return false if `verify` may have work. It can run during any other method."""
        return True

    async def count_fitting(self, items: list[Item], frames: list[Frame]) -> int:  # noqa: ARG002
        """Return how many of the first events one `send` may take; at least one."""
        return len(items)

    async def send(self, items: list[Item], frames: list[Frame]) -> Results:
        """Send events, and return ``None`` or an error for each."""
        results: list[BaseException | None] = [NotSent()] * len(frames)
        held = set()  # the keys that have had a failure
        for indexes in rounds_by_key(frames):
            sending = [index for index in indexes if items[index].row.event_key not in held]
            if not sending or not self.may_send():
                break
            answers = await self._publish([frames[index] for index in sending])
            for index, error in zip(sending, answers, strict=True):
                results[index] = error
                if error is not None:
                    held.add(items[index].row.event_key)
        return results

    async def mark_gaps(self, items: list[Item]) -> Results:
        """Make the clients resync in the channels that will not get these events."""
        return [None] * len(items)

    def take_effect(self) -> Effect | None:
        """Return what has to commit together with the results since the last call."""
        return None

    def recorded(self) -> None:
        """Note that the effect has committed."""

    async def drained(self) -> None:
        """Note that no row is waiting."""

    async def _publish(
        self,
        frames: list[Frame],
        via: Callable[[Sequence[Frame]], Awaitable[Results]] | None = None,
    ) -> Results:
        try:
            return await self._context.send(self._target, frames, via)
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is not None and task.cancelling():
                raise
            # It leaked from the target. Ending here would leave the slots leased but unserved.
            return [TransportUnavailable(f"{self._target} cancelled the send")] * len(frames)
        except Exception as error:  # noqa: BLE001 - recorded in the rows
            return [error] * len(frames)

    async def _through_middleware(
        self,
        items: list[Item],
        frames: list[Frame],
        deliver: Callable[[list[Item], Sequence[Frame]], Awaitable[Results]],
    ) -> Results:
        """Pass a batch to ``deliver``. Middleware may replace, drop, split or repeat its frames."""
        # Middleware may call `via` several times. These cover all its calls so far.
        accepted: set[Item] = set()
        seen: set[Item] = set()
        for item, frame in zip(items, frames, strict=True):
            item.event_id = item.sent_as = frame.envelope.id

        async def via(given: Sequence[Frame]) -> Results:
            is_unchanged = len(given) == len(frames) and all(map(is_, given, frames, strict=True))
            if is_unchanged:
                owners = items
                results = await deliver(items, given)
            else:
                owners = _find_owners(items, frames, given, seen)
                # An event waits while middleware withholds an earlier one of its key or channel.
                ready = self._in_turn(items, accepted.union(owners))
                indexes = [index for index, item in enumerate(owners) if item in ready]
                ready_items = [owners[index] for index in indexes]
                ready_frames = [given[index] for index in indexes]
                answers = iter(await deliver(ready_items, ready_frames))
                results = [next(answers) if item in ready else NotSent() for item in owners]
            seen.update(owners)
            outcomes = zip(owners, results, strict=True)
            accepted.update([item for item, error in outcomes if error is None])
            return results

        return await self._publish(list(frames), via)

    def _in_turn(self, items: list[Item], present: set[Item]) -> set[Item]:
        """Return the items that would not overtake one that is absent."""
        ready = set()
        held: set[Hashable] = set()
        for item in items:
            keys = order_keys(item.row, by_channel=self.has_channels)
            if item in present and held.isdisjoint(keys):
                ready.add(item)
            else:
                held.update(keys)
        return ready


def _find_owners(
    items: list[Item], frames: list[Frame], given: Sequence[Frame], seen: set[Item]
) -> list[Item]:
    """Match frames to items by event id, and set ``sent_as`` where middleware has changed it.

    Such a frame is recognized by its body, or by its position in a whole batch. Any other is
    attributed to the next item that has not been ``seen``, or to the one at its position.
    """
    ids = {frame.envelope.id for frame in given}
    by_id: dict[str, deque[Item]] = defaultdict(deque)
    by_body: dict[int, deque[Item]] = defaultdict(deque)
    unmatched: dict[Item, None] = {}  # an ordered set of the new items whose id no frame has
    for item, frame in zip(items, frames, strict=True):
        by_id[item.event_id].append(item)
        if item not in seen and item.event_id not in ids:
            by_body[id(frame.body)].append(item)
            unmatched[item] = None
    is_whole_batch = not seen and len(given) == len(items)
    owners = []
    for index, frame in enumerate(given):
        if same_id := by_id[frame.envelope.id]:
            # Rows can share an event id. The last of them stays, for frames that are repeated.
            owner = same_id.popleft() if len(same_id) > 1 else same_id[0]
        elif same_body := by_body[id(frame.body)]:
            owner = same_body.popleft()
            owner.sent_as = frame.envelope.id
        elif is_whole_batch and items[index] in unmatched:
            owner = items[index]
            owner.sent_as = frame.envelope.id
        else:
            # This is a guess, so `sent_as` stays, and `Item.is_own` is false for the frame.
            owner = next(iter(unmatched), items[min(index, len(items) - 1)])
        unmatched.pop(owner, None)
        owners.append(owner)
    return owners
