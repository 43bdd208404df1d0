"""One stream's state in one channel: start, catch-up, live delivery and resync.

While catching up, a consumer is in pull mode: the stream requests a frame whenever its socket has
room, and the consumer reads the ring or a history page. It buffers no live events, so it holds one
page however far behind it is. At the ring's head it switches to push mode, with no suspension
between the check and the switch.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from tidegate.gateway.backlog import Entry, MissedEntry
from tidegate.gateway.continuity import find
from tidegate.gateway.frames import channel_snapshot, replay_complete, state_resync_required

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.channel.frames import ResyncReason
    from tidegate.gateway.brokers.base import HistoryPage, Snapshot
    from tidegate.gateway.frames import EventFrame, Place
    from tidegate.gateway.local import LocalChannel
    from tidegate.gateway.subscription import Subscription

__all__ = ["Member", "Need", "Want"]

_position: Final = attrgetter("position")


class Want(enum.Enum):
    """Where a stream starts in a channel."""

    LIVE = "live"
    TAIL = "tail"
    BEGINNING = "beginning"
    RESUME = "resume"
    INVALID = "invalid"


class Need(enum.Enum):
    """The read that a consumer is waiting for."""

    FRESH = "fresh"
    """Advance the ring to the broker's head."""

    PAGE = "page"
    """The events after the consumer's position."""

    BEGINNING = "beginning"
    """The oldest events."""

    TAIL = "tail"
    """The newest `ChannelConsumer.count` events."""

    SNAPSHOT = "snapshot"
    """The channel's snapshot."""


class Member:
    """One stream's state in one channel. Bound to the event loop; never suspends.

    Args:
        subscription: the stream.
        channel: the channel.
        index: the channel's slot in the stream's cursor.
        start_mode: where to start.
        count: the tail length.
        candidates: the cursor's pairs of epoch hash and position for this channel.

    Attributes:
        queued: the number of its entries in the backlog; ``last_entry`` is the newest.
        place: the position after the last dequeued frame.
        start: the start position, until ``stream_open`` is sent.
        recovered: the stream resumed without a gap.
        live: it is in push mode.
        catching_up: it has consumed events since its last read, so the next is not delayed.
    """

    __slots__ = (
        "_candidates",
        "_controls",
        "_decided",
        "_fallback",
        "_fresh",
        "_given",
        "_page",
        "_page_bytes",
        "_page_next",
        "_parked",
        "_reason",
        "_replayed",
        "_seen",
        "_snapshot",
        "_tells_complete",
        "_want",
        "catching_up",
        "channel",
        "count",
        "index",
        "last_entry",
        "live",
        "need",
        "place",
        "queued",
        "recovered",
        "start",
        "subscription",
    )

    def __init__(
        self,
        subscription: Subscription,
        channel: LocalChannel,
        index: int,
        want: Want,
        *,
        count: int = 0,
        candidates: Sequence[tuple[str, str]] = (),
    ) -> None:
        self.subscription = subscription
        self.channel = channel
        self.index = index
        self.count = count
        self.queued = 0
        self.last_entry: Entry | None = None
        self.place: Place | None = None
        self.start: Place | None = None
        self.recovered = False
        self.live = False
        self.catching_up = False
        self.need: Need | None = None
        self._want = want
        self._candidates = candidates
        self._decided = False
        self._seen: Place | None = None
        self._given = ""
        self._fresh = False
        self._controls: Sequence[Entry] = ()
        self._page: Sequence[EventFrame] = ()
        self._page_next = 0
        self._page_bytes = 0
        self._parked = False
        self._reason: ResyncReason | None = None
        self._replayed = 0
        self._tells_complete = want is not Want.LIVE
        # A snapshot to send if history links to it, and the state to restore if not.
        self._snapshot: Snapshot | None = None
        self._fallback: tuple[Place, Sequence[EventFrame], int] | None = None

    @property
    def pullable(self) -> bool:
        """Whether `pull` has something to do."""
        if self._controls:
            return True
        return self._decided and not self.live and self.need is None and not self._parked

    @property
    def linked(self) -> bool:
        """Whether every event is delivered, with no filtering or conflation."""
        return self.channel.options.linked and not self.subscription.tags

    def twin(self, subscription: Subscription) -> Member:
        """Copy this consumer's position and mode for another stream."""
        twin = Member(subscription, self.channel, self.index, Want.LIVE)
        twin.place, twin.start, twin.recovered = self.place, self.start, self.recovered
        twin._seen = self._seen
        twin._decided = True
        if self in self.channel.members:
            self.channel.add(twin)
            twin.live = self.live
        return twin

    def quietly(self) -> None:
        """Omit ``replay_complete``, for a stream that continues another one."""
        self._tells_complete = False

    # -- starting --------------------------------------------------------------------------

    def begin(self) -> None:
        """Resolve the start position once the broker subscription is ready."""
        channel = self.channel
        want = self._want
        if want is Want.LIVE:
            self._start_at(channel.head_place(), recovered=False)
        elif want is Want.INVALID:
            self._lost("cursor_invalid", channel.unknown_place())
        elif want is Want.RESUME:
            self._resume()
        else:
            self._ask(Need.TAIL if want is Want.TAIL else Need.BEGINNING)

    def _resume(self) -> None:
        channel = self.channel
        if channel.stale:
            # A stale ring cannot validate a cursor.
            self._ask(Need.FRESH)
            return
        ours = next((p for e, p in self._candidates if e == channel.epoch_hash), None)
        if ours is None and not self._fresh:
            # This node may not have seen the new epoch yet.
            self._ask(Need.FRESH)
            return
        if ours is None:
            epoch_hash, self._given = self._candidates[0]
            self._lost("epoch_reset", channel.foreign_place(epoch_hash, self._given))
            return
        self._given = ours
        self._seen = channel.place(ours)
        self.start = self.place = self._seen
        chain = channel.chain
        if channel.options.recovery == "latest":
            if ours == chain.head:
                self._start_in_ring(self._seen)
            else:
                self.count = 1
                self._ask(Need.TAIL)
        elif chain.holds(ours) and chain.count_after(ours) <= channel.options.history_size:
            self._start_in_ring(self._seen)
        elif chain.holds(ours) or ours < chain.base:
            self._ask(Need.PAGE)
        else:
            # This node may be behind, so catch up before rejecting the position.
            self._ask(Need.FRESH)

    def _start_at(self, place: Place, *, recovered: bool) -> None:
        self._seen = place
        if self.start is None:
            self.start = self.place = place
        self.recovered = recovered
        self._decide()

    def _start_in_ring(self, place: Place) -> None:
        """Resume from the ring without reading from the broker."""
        self.channel.counts.ring_reads += 1
        self._start_at(place, recovered=True)

    def _lost(self, reason: ResyncReason, place: Place) -> None:
        """Handle an unusable position: send a resync, then all retained events."""
        # Keep the unusable position, so a client that disconnects right after `stream_open` still
        # gets the resync when it reconnects.
        self.start = self.place = place
        self._seen = place
        self._decide(reason)
        self._start_over(reason)

    def _decide(self, lost: ResyncReason | None = None) -> None:
        """Mark the start position as resolved. ``lost`` is the resync reason, if any."""
        if not self._decided:
            self._decided = True
            if self._tells_complete and (self._want is Want.RESUME or self._want is Want.INVALID):
                self.subscription.resumed(lost)
            self.subscription.decided()

    # -- pull mode -------------------------------------------------------------------------

    def pull(self) -> Entry | None:
        """Return the next catch-up frame, or ``None`` if live or waiting for a read."""
        while not self._controls and self.pullable:
            frame = self._next()
            if frame is None:
                continue
            if self.subscription.wants(frame):
                self._replayed += 1
                # Only the initial catch-up is a replay; later ones are delivery lag.
                kind = MissedEntry if self._tells_complete else Entry
                return kind(self, frame, frame.place)
            self.subscription.move(self, frame.place)
        if not self._controls:
            return None
        first, *others = self._controls
        self._controls = others or ()
        return first

    def _next(self) -> EventFrame | None:
        """Return the next event from the page or ring; otherwise go live or request a read."""
        seen = self._seen
        assert seen is not None  # noqa: S101 - decided
        if self._page_next < len(self._page):
            frame = self._page[self._page_next]
            if frame.prev != seen.position:
                # A hole in the history itself.
                start = self.channel.place(frame.prev, frame.epoch)
                self._resync("ring_evicted", start, self._page, self._page_next)
                return None
            self._page_next += 1
            self.catching_up = True
            self._seen = frame.place
            return frame
        self._set_page((), 0)
        chain = self.channel.chain
        ours = seen.epoch == chain.epoch
        behind = ours and seen.position < chain.base
        if behind and len(chain) and self._conflates and self.subscription.tags is None:
            # Events that left the ring are superseded by those in it.
            seen = self.channel.place(chain.base)
        if ours and chain.holds(seen.position):
            following = chain.next_after(seen.position)
            if following is None:
                self._join()
            else:
                if self._conflates:
                    following = self._newest(following)
                self._seen = following.place
            return following
        # Either the ring is behind and needs a refresh, or it has moved past this consumer.
        if not behind:
            self._ask(Need.FRESH)
        elif self.channel.options.recovery == "all" and (
            cached := self.channel.cached_page(seen.position)
        ):
            self._set_page(*cached)
        else:
            self._ask_for_more()
        return None

    @property
    def _conflates(self) -> bool:
        """Whether to skip to the newest event. The initial replay is never conflated."""
        return not self._tells_complete and self.channel.options.slow == "conflate"

    def _newest(self, frame: EventFrame) -> EventFrame:
        """Return the ring's newest event that passes the filter, or else its newest event."""
        chain, wants = self.channel.chain, self.subscription.wants
        later = chain.next_after(frame.position)
        while later is not None:
            if wants(later) or not wants(frame):
                frame = later
            later = chain.next_after(later.position)
        return frame

    def _ask_for_more(self) -> None:
        """Request the next page, or only the newest event with ``recovery="latest"``."""
        if self.channel.options.recovery == "latest" and self._snapshot is None:
            self.count = 1
            self._ask(Need.TAIL)
        else:
            self._ask(Need.PAGE)

    def _join(self) -> None:
        self.live = True
        if self._tells_complete:
            self._tells_complete = False
            assert self._seen is not None  # noqa: S101 - decided
            frame = replay_complete(
                self.subscription.now_ms(),
                channel=self.channel.name,
                replayed=self._replayed,
                last=self._seen.position,
            )
            self._tell(Entry(self, frame, self._seen))

    def _tell(self, entry: Entry) -> None:
        # Control frames are rare, and an empty deque would double a consumer's size.
        self._controls = [*self._controls, entry]

    def step_back(self, head: Place) -> None:
        """Pull the events after ``head``, because pushing them would overflow the backlog."""
        if self.live:
            self.catching_up = True
            self._leave_live(head)
            self.subscription.pulls(self)
            self.subscription.wake()

    def _leave_live(self, seen: Place) -> None:
        self.live = False
        self._seen = seen

    # -- read results ----------------------------------------------------------------------

    def _ask(self, need: Need) -> None:
        self.need = need
        self.channel.wait(self)

    def _served(self) -> None:
        self.need = None
        self.catching_up = False
        self.channel.serve(self)

    def answer_fresh(self) -> None:
        """Continue after the ring has reached the broker's head."""
        chain, seen = self.channel.chain, self._seen
        self._served()
        self._fresh = True
        if seen is None:
            self._resume()
        elif self._decided:
            if seen.epoch != chain.epoch:
                self._ask(Need.PAGE)
            elif not chain.holds(seen.position):
                self._ask_for_more()
        elif (
            seen.epoch == chain.epoch
            and chain.holds(seen.position)
            and chain.count_after(seen.position) <= self.channel.options.history_size
        ):
            self._start_in_ring(seen)
        else:
            self._ask(Need.PAGE)
        self.subscription.wake()

    def asks_after(self) -> tuple[str, str]:
        """Return the epoch and position after which to read."""
        assert self._seen is not None  # noqa: S101 - set before requesting a page
        return self._seen.epoch, self._seen.position

    def answer_page(self, page: HistoryPage, frames: Sequence[EventFrame]) -> None:
        """Handle a page read after the request. Keep waiting if it ends too early."""
        seen = self._seen
        assert seen is not None  # noqa: S101 - set before requesting a page
        found = find(page, seen.position) if page.epoch == seen.epoch else "epoch_reset"
        if found is None:
            return
        self._served()
        if isinstance(found, int):
            self._linked(frames, found)
        elif self._fallback is not None:
            # Discard the snapshot, because history does not link to it.
            self._seen, page_before, next_before = self._fallback
            self._set_page(page_before, next_before)
            self._fallback = self._snapshot = None
        else:
            self._decide(found)
            if found == "ring_evicted":
                index = bisect_right(frames, seen.position, key=_position)
                prev = frames[index].prev if index < len(frames) else page.head.position
                self._resync(found, self.channel.place(prev, page.epoch), frames, index)
            else:
                self._start_over(found)
        self.subscription.wake()

    def _linked(self, frames: Sequence[EventFrame], index: int) -> None:
        if self._snapshot is not None:
            self._tell_snapshot(self._snapshot)
            self._fallback = self._snapshot = None
        elif not self._decided:
            self.recovered = True
            self._decide()
        self._set_page(frames, index)

    def answer_beginning(self, page: HistoryPage, frames: Sequence[EventFrame]) -> None:
        """Start or resync from the oldest page."""
        self._served()
        prev = frames[0].prev if frames else page.head.position
        start = self.channel.place(prev, page.epoch)
        if self._reason is not None:
            reason, self._reason = self._reason, None
            self._resync(reason, start, frames, 0)
        else:
            self._start_at(start, recovered=False)
            self._set_page(frames, 0)
        self.subscription.wake()

    def answer_tail(
        self, page: HistoryPage, frames: Sequence[EventFrame], prevs: Sequence[str]
    ) -> None:
        """Start from the newest `count` events, or as many as exist.

        Args:
            page: the newest page.
            frames: its events, oldest first.
            prevs: the ``prev`` of each event read, newest first.
        """
        self._served()
        wanted = min(self.count, len(prevs))
        # For a tail longer than one page, only the start position is known.
        frames = frames[len(frames) - wanted :] if wanted <= len(frames) else ()
        prev = prevs[wanted - 1] if wanted else page.head.position
        start = self.channel.place(prev, page.epoch)
        if self._want is Want.RESUME or self._decided:
            self._answer_latest(page, frames, start)
        else:
            self._start_at(start, recovered=False)
            self._set_page(frames, 0)
        self.subscription.wake()

    def _answer_latest(self, page: HistoryPage, frames: Sequence[EventFrame], start: Place) -> None:
        seen = self._seen
        assert seen is not None  # noqa: S101 - resumed
        newest = page.head.position
        if page.epoch != seen.epoch or newest < seen.position:
            reason: ResyncReason = "history_rewound" if page.epoch == seen.epoch else "epoch_reset"
            self._decide(reason)
            self._resync(reason, start, frames, 0)
        elif newest == seen.position:
            self._start_at(seen, recovered=True)
        elif frames:
            self._start_at(start, recovered=True)
            self._set_page(frames, 0)
        else:
            self._decide("ring_evicted")
            self._resync("ring_evicted", start, frames, 0)

    def _set_page(self, frames: Sequence[EventFrame], index: int) -> None:
        """Hold a page to read from ``index``, or park until the stream's page budget has room.

        A parked consumer requests the page again. Without the budget, a slow client with a hundred
        channels would hold a hundred pages.
        """
        self.subscription.release_page(self._page_bytes)
        size = sum(frame.size for frame in frames)
        if self.subscription.claim_page(self, size):
            self._page, self._page_next, self._page_bytes = frames, index, size
        else:
            self._page, self._page_next, self._page_bytes = (), 0, 0
            self._parked = True

    def unpark(self) -> None:
        """Resume now that the stream has room for a page."""
        self._parked = False

    # -- resync ----------------------------------------------------------------------------

    def _start_over(self, reason: ResyncReason) -> None:
        self._reason = reason
        self._ask(Need.BEGINNING)

    def _resync(
        self, reason: ResyncReason, start: Place, page: Sequence[EventFrame], index: int
    ) -> None:
        """Send a resync frame, then the snapshot, if any, and the retained events."""
        assert self._seen is not None  # noqa: S101 - decided
        frame = state_resync_required(
            self.subscription.now_ms(),
            channel=self.channel.name,
            reason=reason,
            last=self._seen.position if reason != "cursor_invalid" else "",
            earliest=page[index].position if index < len(page) else None,
            start=start,
        )
        self.channel.counts.resyncs[reason] += 1
        self._tell(Entry(self, frame, start))
        self._seen = start
        self._set_page(page, index)
        if self.channel.options.snapshot is not None:
            self._ask(Need.SNAPSHOT)

    def resync_live(
        self, reason: ResyncReason, last: str, head: Place, earliest: str | None
    ) -> None:
        """Queue a resync frame and continue from the channel's new head."""
        frame = state_resync_required(
            self.subscription.now_ms(),
            channel=self.channel.name,
            reason=reason,
            last=last,
            earliest=earliest,
            start=head,
        )
        self.channel.counts.resyncs[reason] += 1
        self.subscription.backlog.force(Entry(self, frame, head))
        if self.channel.options.snapshot is not None:
            self._leave_live(head)
            self.subscription.pulls(self)
            self._ask(Need.SNAPSHOT)
        self.subscription.wake()

    def frames_dropped(self, place: Place) -> Entry:
        """Build the resync frame for a dequeued gap marker that ends at ``place``."""
        assert self.place is not None  # noqa: S101 - live
        chain = self.channel.chain
        is_here = place.epoch == chain.epoch and chain.holds(place.position)
        survivor = chain.next_after(place.position) if is_here else None
        frame = state_resync_required(
            self.subscription.now_ms(),
            channel=self.channel.name,
            reason="frames_dropped",
            last=self.place.position,
            earliest=None if survivor is None else survivor.position,
            start=place,
        )
        self.channel.counts.resyncs["frames_dropped"] += 1
        if self.channel.options.snapshot is not None and self.live:
            self.subscription.backlog.purge(self)
            self._leave_live(place)
            self.subscription.pulls(self)
            self._ask(Need.SNAPSHOT)
        return Entry(self, frame, place)

    def answer_snapshot(self, snapshot: Snapshot | None) -> None:
        """Send the fetched snapshot only if the following events link to it.

        The client treats a snapshot as the end of its resync, so a gap after it would go unnoticed.
        """
        self._served()
        seen, chain = self._seen, self.channel.chain
        assert seen is not None  # noqa: S101 - resynced
        self.subscription.wake()
        if snapshot is None or snapshot.epoch != seen.epoch:
            return
        index = bisect_right(self._page, snapshot.position, key=_position)
        if snapshot.position == seen.position:
            self._tell_snapshot(snapshot)
        elif index and self._page[index - 1].position == snapshot.position:
            self._tell_snapshot(snapshot)
            self._seen = self._page[index - 1].place
            self._page_next = index
        elif chain.epoch == snapshot.epoch and chain.holds(snapshot.position):
            self._tell_snapshot(snapshot)
            self._seen = self.channel.place(snapshot.position)
            self._set_page((), 0)
        else:
            self._fallback = (seen, self._page, self._page_next)
            self._snapshot = snapshot
            self._seen = self.channel.place(snapshot.position, snapshot.epoch)
            self._set_page((), 0)
            self._ask(Need.PAGE)

    def _tell_snapshot(self, snapshot: Snapshot) -> None:
        frame = channel_snapshot(
            self.subscription.now_ms(), channel=self.channel.name, snapshot=snapshot
        )
        place = self.channel.place(snapshot.position, snapshot.epoch)
        self._tell(Entry(self, frame, place))

    # -- closing ---------------------------------------------------------------------------

    def end(self) -> None:
        """Release the buffers and leave the channel."""
        self.need = None
        self._controls = ()
        self._set_page((), 0)
        self.channel.leave(self)
