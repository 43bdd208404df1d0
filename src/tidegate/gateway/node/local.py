"""One channel on this node: its ring buffer, followers and history reader.

All of a channel's events enter here. Continuity is checked once for all subscribers, and gaps are
filled from history. Everything runs synchronously on the event loop, except the two tasks that read
history and snapshots. They exist only while reads are pending, and hold no locks.

The hub moves a channel through the `Phase` of its broker subscription. While it is subscribing,
messages are set aside and followers wait. `ready` starts the ring at the broker's head, and then
starts the followers. A ready channel is in one of two states:

in step
    Each message links to the ring's head. It is appended, and pushed to the live followers.
stale
    A message did not link, or a check found another head. The reader fetches the events after the
    ring's head. If they link, the gap is healed and clients notice nothing. If not, the ring
    restarts and the live followers receive a resync.

Independently, ``verified`` is the last time at which the ring's head was known to be the broker's.
The node polls the heads of channels for which that is long ago. A ring that has not been verified
since a broker outage is `unconfirmed`: it may hold events that the broker has lost. It still serves
live followers, but is refreshed before a client resumes from it.

Invariants:

- The ring is contiguous and of one epoch. Only `_ingest_frame` appends to it, and pushes the event
  in the same step, so a live follower is always at the ring's head. Before a burst,
  `prepare_burst` therefore switches live followers to pulling.
- A message that does not link is no proof of a loss: it may be late, or from an old primary. Only a
  read of the history leads to a resync for it.
- One history read is in flight at a time. It serves only followers that waited before it started,
  because an older page cannot prove that a position is missing.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal, Protocol

from tidegate.channel.budget import history_budget
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.audience import AudienceFrame, round_audience
from tidegate.gateway.brokers.base import Head
from tidegate.gateway.continuity import Chain, Link, classify_gap
from tidegate.gateway.cursor import HASH_LENGTH, epoch_hash, name_hash
from tidegate.gateway.frames import ChannelLocation, EventFrame, build_frames, build_location
from tidegate.gateway.gaps import GAP
from tidegate.gateway.node.page_cache import PageCache
from tidegate.gateway.reauthorization import reauthorizes
from tidegate.gateway.subscription.follower import PendingRead

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

    from tidegate.channel.frames import ResyncReason
    from tidegate.gateway.brokers.base import Broker, HistoryPage, Publication, Snapshot
    from tidegate.gateway.namespaces import Namespace
    from tidegate.gateway.subscription.counts import NodeCounts
    from tidegate.gateway.subscription.follower import ChannelFollower


_log = logging.getLogger("tidegate.gateway")

RING_EVENTS: Final = 256
RING_BYTES: Final = 1024 * 1024
MAX_UNLINKED: Final = 1024
READ_PAUSE: Final = 0.1
READ_LIMIT: Final = 1000
_YIELD_EVERY: Final = 32
CALL_SECONDS: Final = 10.0
_MAX_PAUSE: Final = 5.0
UNKNOWN_EPOCH: Final = "0000"
"""A placeholder hash for an unknown epoch."""

BURST: Final = 32

_CACHE_SECONDS: Final = 2.0
_COPIES: Final = 2
"""A frame holds its payload and its SSE encoding."""


class Phase(enum.Enum):
    """The state of a channel's broker subscription."""

    SUBSCRIBING = "subscribing"
    READY = "ready"
    LEAVING = "leaving"
    """No streams are left and the unsubscribe is in progress."""


class ChannelHost(Protocol):
    """The node operations that a channel uses."""

    broker: Broker
    counts: NodeCounts
    is_hosted: bool
    interrupted_at: float
    """The monotonic time at which the broker last disconnected or reconnected."""

    def start_task(self, work: Callable[[], Awaitable[None]], name: str) -> asyncio.Task[None]:
        """Run work in a task that the node owns."""

    def snapshot_of(self, channel: str) -> Awaitable[Snapshot | None]:
        """Fetch a channel's snapshot from its configured source."""

    def vacated(self, channel: LocalChannel) -> None:
        """Note that a channel's last stream has left."""

    def track_pages(self, channel: LocalChannel) -> None:
        """Call the channel's `LocalChannel.expire_pages` regularly, until it returns true."""


class LocalChannel:
    """One channel on this node.

    Attributes:
        audience: the size that its streams were last sent; see `round_audience`.
        chain: the ring buffer of recent events. Its head is this node's position.
        sharing: additional streams that share a follower through a socket group.
        ready_at: the monotonic time since which this node receives the channel's events.
        reauthorized_at: the monotonic time at which it last ended the clients' streams.
        verified: the monotonic time at which the head last matched the broker's.
        vacated_at: the monotonic time at which the last stream left.
    """

    __slots__ = (
        "__weakref__",
        "_followers",
        "_healing",
        "_host",
        "_last_read",
        "_monotonic",
        "_oldest_first",
        "_pages",
        "_prefix",
        "_prefix_epoch",
        "_reader",
        "_snapshots",
        "_stale",
        "_turn",
        "_unlinked",
        "_waiting",
        "_wake_reader",
        "audience",
        "chain",
        "name",
        "options",
        "phase",
        "ready_at",
        "reauthorized_at",
        "sharing",
        "vacated_at",
        "verified",
    )

    def __init__(
        self, name: str, options: Namespace, host: ChannelHost, monotonic: Callable[[], float]
    ) -> None:
        self.name = name
        self.options = options
        self.chain: Chain[EventFrame] = Chain(RING_EVENTS, RING_BYTES)
        # Most per-user channels have one stream, and a tuple is a quarter of a dict's size.
        self._followers: dict[ChannelFollower, None] | tuple[ChannelFollower, ...] = ()
        self.phase = Phase.SUBSCRIBING
        self.sharing = 0
        self.audience = 0
        self.verified = self.ready_at = self.reauthorized_at = 0.0
        self.vacated_at = 0.0
        self._host = host
        self._monotonic = monotonic
        # The start of a cursor slot: the hashes of the name and of ``_prefix_epoch``. A cache that
        # `_prefix_of` maintains.
        self._prefix = name_hash(name)
        self._prefix_epoch: str | None = None

        # Messages that did not link, or came before `ready`. `_offer_unlinked` retries them. A
        # successful `_read_fresh` drops those from before its read, which covers them.
        self._unlinked: Sequence[Publication] = ()
        # Set by `refresh`. `_read_fresh` clears it before reading, and sets it again unless it has
        # reached the broker's head.
        self._stale = False
        # Set by a `_read_fresh` that advanced but needs another page, cleared by the next one. That
        # page is read without a pause.
        self._healing = False

        # Followers by the read that they need, oldest first. See `wait` and `stop_waiting`.
        self._waiting: dict[PendingRead, dict[ChannelFollower, None]] = {}
        # The tasks that serve them. Each is started on demand, and clears its attribute as it ends.
        self._reader: asyncio.Task[None] | None = None
        self._snapshots: asyncio.Task[None] | None = None
        # Counts the reads, so that `_next_job` rotates between their kinds.
        self._turn = 0
        # Alternated by `_read_page`: whether it reads from the oldest waiting position.
        self._oldest_first = False
        # When the last read started or ended. Pauses and the page cache's expiry count from it.
        self._last_read = float("-inf")
        # Exists while the reader pauses. `wait` sets it for a follower that is catching up.
        self._wake_reader: asyncio.Event | None = None
        # Recent pages, if several streams read them. Dropped when unused, and on a reset or trim.
        self._pages: PageCache | None = None

    @property
    def retained_bytes(self) -> int:
        """Estimated memory for the ring and cached pages."""
        pages = self._pages
        return _COPIES * (self.chain.bytes + (0 if pages is None else pages.bytes))

    def trim(self, max_bytes: int) -> None:
        """Shrink to fit the memory budget. Clients read what was dropped from the broker."""
        self._pages = None
        self.chain.trim(max_bytes // _COPIES)

    @property
    def stale(self) -> bool:
        """Whether the ring may have missed events or an epoch change."""
        return self._stale or bool(self._unlinked)

    @property
    def unconfirmed(self) -> bool:
        """Whether the broker may have lost some of the ring's events in a recent outage."""
        return self.verified < self._host.interrupted_at

    # -- positions -------------------------------------------------------------------------

    @property
    def epoch_hash(self) -> str:
        """The hash of the current epoch, as used in cursors."""
        return self._prefix_of(self.chain.epoch)[HASH_LENGTH:]

    def locate(self, position: str, epoch: str | None = None) -> ChannelLocation:
        """Build a position, by default in the current epoch."""
        if epoch is None:
            epoch = self.chain.epoch
        return build_location(self._prefix_of(epoch), epoch, position)

    def head_location(self) -> ChannelLocation:
        """Return the position of the ring's head."""
        return self.locate(self.chain.head)

    def foreign_location(self, epoch_hash: str, position: str) -> ChannelLocation:
        """Build a position in an epoch known only by its hash."""
        return build_location(self._prefix[:HASH_LENGTH] + epoch_hash, "", position)

    def unknown_location(self) -> ChannelLocation:
        """Build a position that causes a resync when a client resumes from it."""
        return self.foreign_location(UNKNOWN_EPOCH, "")

    def _prefix_of(self, epoch: str) -> str:
        if self._prefix_epoch != epoch:
            self._prefix = self._prefix[:HASH_LENGTH] + epoch_hash(epoch)
            self._prefix_epoch = epoch
        return self._prefix

    # -- followers -------------------------------------------------------------------------

    @property
    def followers(self) -> Collection[ChannelFollower]:
        """The channel's followers. Events are pushed to those that are live."""
        return self._followers

    def add(self, follower: ChannelFollower) -> None:
        """Register a follower without resolving its start position."""
        if not self._followers:
            self._followers = (follower,)
            return
        if isinstance(self._followers, tuple):
            self._followers = dict.fromkeys(self._followers)
        self._followers[follower] = None
        self._check_audience()

    def _remove(self, follower: ChannelFollower) -> bool:
        if follower not in self._followers:
            return False
        if isinstance(self._followers, dict):
            del self._followers[follower]
        if isinstance(self._followers, tuple) or not self._followers:
            self._followers = ()
        self._check_audience()
        return True

    def share(self, streams: int) -> None:
        """Adjust `sharing` by a signed amount."""
        self.sharing += streams
        self._check_audience()

    def _check_audience(self) -> None:
        announced = self.audience
        if self._host.is_hosted and round_audience(self.streams, announced) != announced:
            # Not now, because the caller may be moving a stream to or from a group.
            with suppress(RuntimeError):  # a stream can be closed after its event loop
                asyncio.get_running_loop().call_soon(self._announce_audience)

    def _announce_audience(self) -> None:
        if (size := round_audience(self.streams, self.audience)) != self.audience:
            self.audience, frame = size, AudienceFrame(self.name, size)
            for follower in tuple(self._followers):
                follower.subscription.announce(frame)

    @property
    def streams(self) -> int:
        """The number of subscribed streams."""
        return len(self._followers) + self.sharing

    def join(self, follower: ChannelFollower) -> None:
        """Register a follower and start it once the broker subscription is ready."""
        self.add(follower)
        if self.phase is Phase.READY:
            follower.begin()

    def leave(self, follower: ChannelFollower) -> None:
        """Remove a follower."""
        self.stop_waiting(follower)
        if self._remove(follower) and not self._followers:
            self._host.vacated(self)

    def ready(self, head: Head) -> None:
        """Record the head of a confirmed broker subscription and start the waiting followers."""
        self.phase = Phase.READY
        self.verified = self.ready_at = self._monotonic()
        self.chain.reset(head)
        self._pages = None
        if self._unlinked:
            self._offer_unlinked()
        if self._stale:
            self._start_reader()
        for follower in list(self._followers):
            follower.begin()

    def failed(self, error: Exception) -> None:
        """Fail all streams that are waiting for the broker subscription."""
        for follower in list(self._followers):
            follower.subscription.fail_join(error)

    def abandon(self) -> None:
        """Release the buffers and cancel the tasks of an unsubscribed channel."""
        self._unlinked = ()
        self.trim(0)
        for task in (self._reader, self._snapshots):
            if task is not None:
                task.cancel()

    # -- incoming events -------------------------------------------------------------------

    def on_publication(self, publication: Publication) -> None:
        """Handle a broker message, which may be late, duplicated or out of order."""
        if self.phase is Phase.READY:
            if self._ingest(publication):
                if self._unlinked:
                    self._offer_unlinked()
                return
        elif self.phase is Phase.LEAVING:
            return
        if len(self._unlinked) >= MAX_UNLINKED:
            # They can be read again from history.
            self._unlinked = ()
        self._unlinked = [*self._unlinked, publication]
        if self.phase is Phase.READY:
            self.refresh()

    def refresh(self) -> None:
        """Schedule a history read to check for missed events."""
        self._stale = True
        if self.phase is Phase.READY:
            self._start_reader()

    def compare(self, sent: tuple[str, str], head: Head) -> None:
        """Refresh if the broker's head shows a gap.

        Args:
            sent: the local epoch and position when the head was requested.
            head: the broker's response.
        """
        if self.phase is not Phase.READY:
            return
        self.verified = self._monotonic()
        chain = self.chain
        if (head.epoch, head.position) != sent and not (
            head.epoch == chain.epoch and chain.reached(head.position, sent[1])
        ):
            self.refresh()

    def prepare_burst(self) -> None:
        """Prepare for a burst that is too large to push to streams."""
        if self.phase is Phase.READY:
            self._switch_all_to_pull()

    def _switch_all_to_pull(self, after: ChannelLocation | None = None) -> None:
        """Switch all live followers to pull mode, by default at the head.

        Pushing a healed gap or a large batch would evict clients that are not slow.
        """
        location = after or self.head_location()
        for follower in tuple(self._followers):
            follower.switch_to_pull(location)

    def _ingest(self, publication: Publication) -> bool:
        """Append and broadcast an event if it is new. Return false if it does not link."""
        (frame,) = build_frames(self.name, self._prefix_of(publication.epoch), (publication,))
        return self._ingest_frame(frame) is not Link.UNLINKED

    def _ingest_frame(self, frame: EventFrame) -> Link:
        before = self.chain.bytes
        link = self.chain.offer(frame)
        if link is Link.APPENDED:
            self.verified = self._monotonic()
            if frame.publication.type == GAP:
                self._reauthorize_at_gap("event_lost", frame.prev, frame.location, None)
                # Pull mode turns the mark into a resync, which no filter or slow policy drops.
                self._switch_all_to_pull(self.locate(frame.prev))
            # Copy, because an eviction removes its follower during the loop.
            for follower in tuple(self._followers):
                if follower.live:
                    follower.subscription.offer(follower, frame)
            if reauthorizes(frame.publication):
                self._reauthorize()
            if not before:
                history_budget.track(self)
            history_budget.charge(_COPIES * (self.chain.bytes - before))
        return link

    def _reauthorize(self) -> None:
        """End the clients' streams. One that is behind receives the event when it resumes."""
        self.reauthorized_at = self._monotonic()
        for follower in tuple(self._followers):
            follower.subscription.reauthorize()

    def _reauthorize_at_gap(
        self, reason: ResyncReason, last: str, head: ChannelLocation, earliest: str | None
    ) -> None:
        """End the clients' streams after a resync, since any lost event may have asked for it."""
        if not self._host.is_hosted:
            return
        if self.options.snapshot is None:  # otherwise both come with the next request
            for follower in tuple(self._followers):
                if follower.live and follower.subscription.has_client:
                    follower.resync_live(reason, last, head, earliest)
        self._reauthorize()

    def _offer_unlinked(self) -> None:
        """Retry out-of-order events, and read history if some still do not link."""
        if len(self._unlinked) > BURST:
            self._switch_all_to_pull()
        moved = True
        while moved and self._unlinked:
            waiting, self._unlinked = self._unlinked, ()
            self._unlinked = [one for one in waiting if not self._ingest(one)]
            moved = len(self._unlinked) < len(waiting)
        if self._unlinked:
            self.refresh()

    def _resync(
        self, reason: ResyncReason, head: Head, new_events: Sequence[Publication] = ()
    ) -> None:
        """Report an unrecoverable gap and restart live followers at ``head``.

        ``new_events`` follow ``head`` and have not been delivered on this node.
        """
        last = self.chain.head
        self.chain.reset(head)
        self._pages = None
        location = self.head_location()
        earliest = new_events[0].position if new_events else None
        live = sum(follower.live for follower in self.followers)
        _log.info("channel %s: resync of %d streams: %s", self.name, live, reason)
        self._reauthorize_at_gap(reason, last, location, earliest)
        for follower in tuple(self._followers):
            if follower.live:
                follower.resync_live(reason, last, location, earliest)
        if len(new_events) > BURST:
            self._switch_all_to_pull()
        for publication in new_events:
            self._ingest(publication)

    @property
    def counts(self) -> NodeCounts:
        """The node's counters."""
        return self._host.counts

    # -- pending reads ---------------------------------------------------------------------

    def wait(self, follower: ChannelFollower) -> None:
        """Queue a follower's pending read."""
        assert follower.pending_read is not None  # noqa: S101 - set by the caller
        self._waiting.setdefault(follower.pending_read, {})[follower] = None
        if follower.pending_read is PendingRead.SNAPSHOT:
            if self._snapshots is None:
                name = f"snapshot of {self.name}"
                self._snapshots = self._host.start_task(self._fetch_snapshots, name)
        else:
            if follower.catching_up and self._wake_reader is not None:
                self._wake_reader.set()
            self._start_reader()

    def cached_page(self, position: str) -> tuple[Sequence[EventFrame], int] | None:
        """Find the events after a position of the current epoch; see `PageCache.find`."""
        return None if self._pages is None else self._pages.find(position)

    def _cache_page(self, frames: Sequence[EventFrame]) -> None:
        before = self.retained_bytes
        if self._pages is None:
            self._pages = PageCache()
            history_budget.track(self)
            self._host.track_pages(self)
        self._pages.add(frames)
        history_budget.charge(self.retained_bytes - before)

    def expire_pages(self, now: float) -> bool:
        """Drop the cached pages unless a read was needed recently. Return whether none remain."""
        if now - self._last_read > _CACHE_SECONDS:
            self._pages = None
        return self._pages is None

    def stop_waiting(self, follower: ChannelFollower) -> None:
        """Remove a follower from the read queues."""
        for pending_read, waiting in tuple(self._waiting.items()):
            waiting.pop(follower, None)
            if not waiting:
                del self._waiting[pending_read]

    def _waiting_for(self, pending_read: PendingRead) -> list[ChannelFollower]:
        return list(self._waiting[pending_read]) if pending_read in self._waiting else []

    def _start_reader(self) -> None:
        if self._reader is None:
            self._reader = self._host.start_task(self._read, f"reader of {self.name}")

    async def _read(self) -> None:
        """Read history, one page at a time, for as long as it is needed."""
        failures = 0
        try:
            while (job := self._next_job()) is not None:
                if failures:
                    await self._pause(min(_MAX_PAUSE, READ_PAUSE * 2 ** min(failures, 10)))
                    job = self._next_job()
                elif self._monotonic() < self._last_read + READ_PAUSE:
                    await self._gather_requests()
                    job = self._next_job()
                if job is None:
                    break
                self._turn += 1
                try:
                    await job()
                except Exception as error:  # noqa: BLE001 - a broker's bug must not end the channel
                    failures += 1
                    if failures == 1:
                        unknown = not isinstance(error, BrokerUnavailable | TimeoutError)
                        _log.warning(
                            "channel %s: cannot read history: %r",
                            self.name,
                            error,
                            exc_info=unknown,
                        )
                else:
                    failures = 0
        finally:
            self._reader = None

    async def _gather_requests(self) -> None:
        """Space reads by `READ_PAUSE`, so that clients reconnecting together share one.

        A catch-up in progress skips the pause, or it could never overtake a fast channel.
        """
        if self._healing or any(one.catching_up for one in self._waiting.get(PendingRead.PAGE, ())):
            await asyncio.sleep(0)  # the memory broker never suspends
            return
        wake = self._wake_reader = asyncio.Event()
        try:
            while (
                not wake.is_set() and (left := self._last_read + READ_PAUSE - self._monotonic()) > 0
            ):
                with suppress(TimeoutError):
                    async with asyncio.timeout(left):
                        await wake.wait()
        finally:
            self._wake_reader = None

    def _next_job(self) -> Callable[[], Awaitable[None]] | None:
        """Choose the next kind of read round-robin, so that none starves."""
        if self.phase is not Phase.READY:
            return None
        waiting = self._waiting
        jobs = [self._read_fresh] if self._stale or PendingRead.FRESH in waiting else []
        if PendingRead.TAIL in waiting:
            jobs += [self._read_tail]
        if PendingRead.PAGE in waiting or PendingRead.BEGINNING in waiting:
            jobs += [self._read_page]
        return jobs[self._turn % len(jobs)] if jobs else None

    # -- history reads ---------------------------------------------------------------------

    async def _read_fresh(self) -> None:
        """Advance the ring to the broker's head, filling or reporting any gap."""
        chain = self.chain
        waiting = self._waiting_for(PendingRead.FRESH)
        received, self._unlinked = self._unlinked, ()
        was_stale, self._stale = self._stale, False
        self._healing = False
        after, generation = chain.head, chain.generation
        try:
            page = await self._history(after=after)
            since = self._find_reread_start(page, after, received)
            if since is not None:
                await self._pause(READ_PAUSE)
                page = await self._history(after=since)
        except BaseException:
            self._unlinked = [*received, *self._unlinked]
            self._stale |= was_stale
            raise
        if self.phase is not Phase.READY:
            return
        gap = self._extend(page, after) if chain.generation == generation else "uncertain"
        if gap == "ring_evicted":
            self._resync(gap, page.head)
        elif gap is not None and gap != "uncertain":
            # The history was replaced or rolled back, so its events are new to the streams.
            start, new_events = self._find_new_events(page, received)
            self._resync(gap, Head(page.epoch, start), new_events)
        if gap == "uncertain" or (gap != "ring_evicted" and not page.complete):
            # Only the last page is certain to cover the messages received before the read.
            self._unlinked = [*received, *self._unlinked]
            self._stale = True
            self._healing = gap is None and chain.head != after
            return
        if gap is None and (received or (was_stale and chain.head != after)):
            self.counts.gaps_healed += 1
        self.verified = self._monotonic()
        self._offer_unlinked()
        for number, follower in enumerate(waiting):
            if follower.pending_read is PendingRead.FRESH:
                follower.on_refreshed()
            if number % _YIELD_EVERY == _YIELD_EVERY - 1:
                await asyncio.sleep(0)

    def _find_reread_start(
        self, page: HistoryPage, after: str, messages: Sequence[Publication]
    ) -> str | None:
        """Return the position to reread from to find where a diverged history starts.

        Its new events may sort before the old head ``after`` if a clock went back. Return ``None``
        if the history has not diverged or this page shows the start.
        """
        chain = self.chain
        if page.epoch == chain.epoch and _start_of(page) >= after:
            return None
        start, _ = self._find_new_events(page, messages)
        if page.epoch != chain.epoch:
            return "" if start else None
        return None if chain.holds(start) or chain.base >= after else chain.base

    def _find_new_events(
        self, page: HistoryPage, messages: Sequence[Publication]
    ) -> tuple[str, Sequence[Publication]]:
        """Return the start position and the unseen events of a diverged history.

        Received messages that lead up to the page are included, even if history lacks them.
        """
        chain = self.chain
        ours = page.epoch == chain.epoch
        new_events = [one for one in page.publications if not (ours and chain.holds(one.position))]
        start = new_events[0].prev if new_events else page.head.position
        # Include messages received during the read; the page's head may be one of them.
        came = [*messages, *self._unlinked]
        held = {one.position: one for one in came if one.epoch == page.epoch}
        earlier: list[Publication] = []
        while start in held and not (ours and chain.holds(start)):
            earlier.append(held.pop(start))
            start = earlier[-1].prev
        return start, [*reversed(earlier), *new_events]

    def _extend(self, page: HistoryPage, after: str) -> ResyncReason | Literal["uncertain"] | None:
        """Append a page that was read when the head was ``after``.

        Returns:
            ``None`` if it links, a resync reason if not, or ``"uncertain"`` if the ring has since
            advanced too far to compare.
        """
        chain = self.chain
        if page.epoch != chain.epoch:
            return "epoch_reset"
        frames = self._frames(page)
        first = _start_of(page)
        if first != after and not chain.reached(first, after):
            if not chain.holds(after):
                return "uncertain"
            return classify_gap(after, first) or "history_rewound"
        if len(frames) > BURST:
            self._switch_all_to_pull()
        for frame in frames:
            if self._ingest_frame(frame) is Link.UNLINKED and frame.position > chain.base:
                return classify_gap(chain.head, frame.prev) or "ring_evicted"
        return None

    async def _read_page(self) -> None:
        """Serve lagging followers with one shared page.

        Reads alternate between the oldest position and the longest-waiting follower's. Otherwise a
        steady flow of reconnects would starve followers that are further ahead.
        """
        waiting = self._waiting_for(PendingRead.PAGE)
        beginners = self._waiting_for(PendingRead.BEGINNING)
        after: str | None = None
        self._oldest_first = not self._oldest_first
        if not beginners or (waiting and not self._oldest_first):
            beginners = []
            epoch = self.chain.epoch
            locations = [(follower, *follower.read_position()) for follower in waiting]
            # Any page tells followers in another epoch that it has changed.
            here = [position for _, theirs, position in locations if theirs == epoch]
            after = self.chain.head if not here else min(here) if self._oldest_first else here[0]
            # A page cannot serve positions before its start.
            waiting = [one for one, theirs, at in locations if theirs != epoch or at >= after]
        generation = self.chain.generation
        page = await self._history(after=after)
        if self.phase is not Phase.READY:
            return
        frames = self._frames(page)
        self._extend_by(page, frames)
        if len(self._followers) > 1 and (page.epoch, generation) == (
            self.chain.epoch,
            self.chain.generation,
        ):
            self._cache_page(frames)
        for follower in beginners:
            if follower.pending_read is PendingRead.BEGINNING:
                follower.on_first_page(page, frames)
        for number, follower in enumerate(waiting):
            if follower.pending_read is PendingRead.PAGE:
                follower.on_page(page, frames)
            if number % _YIELD_EVERY == _YIELD_EVERY - 1:
                # Each follower now has data to write. Without yielding, thousands of reconnects
                # would block the loop for seconds.
                await asyncio.sleep(0)

    async def _read_tail(self) -> None:
        """Serve all tail requests together, reading backwards as far as needed.

        Beyond the first page, only positions are kept, as starting points.
        """
        waiting = self._waiting_for(PendingRead.TAIL)
        count = max(follower.count for follower in waiting)
        page = await self._history(limit=count, newest_first=True)
        prevs = [publication.prev for publication in page.publications]
        last = page
        while len(prevs) < count and not last.complete and last.publications:
            await self._pause(READ_PAUSE)
            oldest = last.publications[-1].position
            last = await self._history(after=oldest, limit=count - len(prevs), newest_first=True)
            if last.epoch != page.epoch:
                break
            prevs += [publication.prev for publication in last.publications]
        if self.phase is not Phase.READY:
            return
        frames = self._frames(page)[::-1]
        for follower in waiting:
            if follower.pending_read is PendingRead.TAIL:
                follower.on_tail(page, frames, prevs)

    async def _pause(self, seconds: float) -> None:
        """Wait until ``seconds`` after the last read."""
        # Loop, because some event loops fire timers slightly early.
        while (left := self._last_read + seconds - self._monotonic()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left)

    async def _history(
        self, *, after: str | None = None, limit: int = READ_LIMIT, newest_first: bool = False
    ) -> HistoryPage:
        self._last_read = self._monotonic()
        self._host.counts.history_reads += 1
        try:
            async with asyncio.timeout(CALL_SECONDS):
                return await self._host.broker.history(
                    self.name, after=after or None, limit=limit, newest_first=newest_first
                )
        finally:
            # Measure from the end: the broker may process a read long after it was sent.
            self._last_read = self._monotonic()

    def _extend_by(self, page: HistoryPage, frames: Sequence[EventFrame]) -> None:
        """Append any events in the page that follow the ring's head."""
        if page.head.epoch != self.chain.epoch:
            self.refresh()
        elif frames and frames[-1].position > self.chain.head:
            beyond = [frame for frame in frames if frame.position > self.chain.head]
            if len(beyond) > BURST:
                self._switch_all_to_pull()
            for frame in beyond:
                if frame.prev == self.chain.head:
                    self._ingest_frame(frame)

    def _frames(self, page: HistoryPage) -> list[EventFrame]:
        return build_frames(self.name, self._prefix_of(page.head.epoch), page.publications)

    # -- snapshots -------------------------------------------------------------------------------

    async def _fetch_snapshots(self) -> None:
        """Fetch one snapshot for all waiting followers, repeating until none are left."""
        try:
            while waiting := self._waiting_for(PendingRead.SNAPSHOT):
                snapshot = None
                try:
                    async with asyncio.timeout(CALL_SECONDS):
                        snapshot = await self._host.snapshot_of(self.name)
                except Exception as error:  # noqa: BLE001 - application code, or the broker
                    _log.warning("channel %s: cannot fetch the snapshot: %r", self.name, error)
                self._deliver_snapshot(waiting, snapshot)
                if snapshot is not None:
                    # Also serve later arrivals, unless they are already past the snapshot.
                    later = [
                        (follower, *follower.read_position())
                        for follower in self._waiting_for(PendingRead.SNAPSHOT)
                    ]
                    reached = [
                        follower
                        for follower, epoch, position in later
                        if epoch == snapshot.epoch and position <= snapshot.position
                    ]
                    self._deliver_snapshot(reached, snapshot)
        finally:
            self._snapshots = None

    def _deliver_snapshot(
        self, followers: Iterable[ChannelFollower], snapshot: Snapshot | None
    ) -> None:
        for follower in followers:
            if follower.pending_read is not PendingRead.SNAPSHOT:
                continue
            try:
                follower.on_snapshot(snapshot)
            except Exception:  # noqa: BLE001 - the others still wait
                _log.exception("channel %s: cannot deliver the snapshot", self.name)


def _start_of(page: HistoryPage) -> str:
    """Return the position just before an oldest-first page."""
    publications = page.publications
    return publications[0].prev if publications else page.head.position
