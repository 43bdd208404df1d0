"""One channel on this node: its ring, who listens to it, and the one task that reads its history.

All events of a channel come in here and nowhere else. The chain is checked once, for all
subscribers; what does not link is answered by the history. Everything is a call on the event
loop, without a suspension point, but for the one task, which lives only while there is something
to fetch and holds nothing meanwhile.
"""

from __future__ import annotations

import asyncio
import enum
import logging
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal, Protocol

from tidegate.channel.budget import history_budget
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import Head
from tidegate.gateway.continuity import Chain, Link, break_of
from tidegate.gateway.cursor import HASH_LENGTH, epoch_hash, name_hash
from tidegate.gateway.frames import EventFrame, Place
from tidegate.gateway.member import Need
from tidegate.gateway.page_cache import PageCache

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection, Iterable, Sequence

    from tidegate.channel.frames import ResyncReason
    from tidegate.gateway.brokers.base import Broker, HistoryPage, Publication, Snapshot
    from tidegate.gateway.counts import NodeCounts
    from tidegate.gateway.member import Member
    from tidegate.gateway.namespaces import Namespace

__all__ = ["ChannelHost", "LocalChannel", "Phase"]

_log = logging.getLogger("tidegate.gateway")

RING_EVENTS: Final = 256
RING_BYTES: Final = 1024 * 1024
MAX_UNLINKED: Final = 1024
READ_PAUSE: Final = 0.1
READ_LIMIT: Final = 1000
ANSWERS: Final = 32
CALL_SECONDS: Final = 10.0
_MAX_PAUSE: Final = 5.0
NOWHERE: Final = "0000"
"""The hash of an epoch that is nobody's."""

BURST: Final = 32

_CACHE_SECONDS: Final = 2.0
_COPIES: Final = 2
"""A frame holds its payload and its SSE encoding."""


class Phase(enum.Enum):
    """Where a channel is in its life on this node."""

    SUBSCRIBING = "subscribing"
    READY = "ready"
    LEAVING = "leaving"
    """Nobody listens any more, and the broker is being told."""


class ChannelHost(Protocol):
    """What a channel needs of its node."""

    broker: Broker
    counts: NodeCounts

    def start_task(self, work: Callable[[], Awaitable[None]], name: str) -> asyncio.Task[None]:
        """Run something whose failure the node sees."""

    def snapshot_of(self, channel: str) -> Awaitable[Snapshot | None]:
        """Fetch a channel's state from wherever its namespace says."""

    def vacated(self, channel: LocalChannel) -> None:
        """The last one has left."""


class LocalChannel:
    """One channel on this node.

    Args:
        name: the channel's.
        options: its namespace's.
        host: its node.
        monotonic: a time in seconds that only grows.

    Attributes:
        chain: the newest events; the head is where this node is.
        phase: where it is in its life.
        sharing: streams beyond its members, which are written what one of these takes.
        verified: when its head was last known to be the broker's.
        vacated_at: since when nobody holds it.
    """

    __slots__ = (
        "__weakref__",
        "_healing",
        "_host",
        "_last_read",
        "_members",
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
        "chain",
        "name",
        "options",
        "phase",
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
        # One alone stands in a tuple: a dict takes four times as much, and most channels of a user
        # have one stream.
        self._members: dict[Member, None] | tuple[Member, ...] = ()
        self.phase = Phase.SUBSCRIBING
        self.sharing = 0
        self.verified = 0.0
        self.vacated_at = 0.0
        self._host = host
        self._monotonic = monotonic
        self._prefix = name_hash(name) + epoch_hash("")
        self._prefix_epoch = ""
        self._unlinked: Sequence[Publication] = ()
        self._stale = False
        self._waiting: dict[Need, dict[Member, None]] = {}
        self._turn = 0
        self._oldest_first = False
        self._reader: asyncio.Task[None] | None = None
        self._last_read = float("-inf")
        self._snapshots: asyncio.Task[None] | None = None
        self._pages: PageCache | None = None
        self._wake_reader: asyncio.Event | None = None
        self._healing = False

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
        """Whether it is known to be behind, or may be in another epoch by now."""
        return self._stale or bool(self._unlinked)

    # -- places --------------------------------------------------------------------------

    @property
    def epoch_hash(self) -> str:
        """What stands for the current epoch in a cursor."""
        return self._prefix_of(self.chain.epoch)[HASH_LENGTH:]

    def place(self, position: str, epoch: str | None = None) -> Place:
        """Return a place in the current epoch, or another one."""
        if epoch is None:
            epoch = self.chain.epoch
        return Place(self._prefix_of(epoch), epoch, position)

    def head_place(self) -> Place:
        """Return where the channel is."""
        return self.place(self.chain.head)

    def foreign_place(self, epoch_hash: str, position: str) -> Place:
        """Return a place in an epoch that only its hash is known of."""
        return Place(self._prefix[:HASH_LENGTH] + epoch_hash, "", position)

    def unknown_place(self) -> Place:
        """Return a place that links to nothing: who comes back with it gets a resync."""
        return self.foreign_place(NOWHERE, "")

    def _prefix_of(self, epoch: str) -> str:
        if self._prefix_epoch != epoch:
            self._prefix = self._prefix[:HASH_LENGTH] + epoch_hash(epoch)
            self._prefix_epoch = epoch
        return self._prefix

    # -- who holds it --------------------------------------------------------------------

    @property
    def members(self) -> Collection[Member]:
        """The streams that hold it; those that are `Member.live` are pushed to."""
        return self._members

    def add(self, member: Member) -> None:
        """Take note of a stream that stands somewhere already."""
        if not self._members:
            self._members = (member,)
            return
        if isinstance(self._members, tuple):
            self._members = dict.fromkeys(self._members)
        self._members[member] = None

    def _remove(self, member: Member) -> bool:
        if member not in self._members:
            return False
        if isinstance(self._members, dict):
            del self._members[member]
        if isinstance(self._members, tuple) or not self._members:
            self._members = ()
        return True

    @property
    def streams(self) -> int:
        """How many streams hold it."""
        return len(self.members) + self.sharing

    def join(self, member: Member) -> None:
        """Take a stream in; it begins as soon as the channel is subscribed to."""
        self.add(member)
        if self.phase is Phase.READY:
            member.begin()

    def leave(self, member: Member) -> None:
        """Let a stream go."""
        self.serve(member)
        if self._remove(member) and not self._members:
            self._host.vacated(self)

    def ready(self, head: Head) -> None:
        """The broker is subscribed to, and this was the head: let those who wait begin."""
        self.phase = Phase.READY
        self.verified = self._monotonic()
        self.chain.reset(head)
        self._pages = None
        self._offer_unlinked()
        if self._stale:
            self._work()
        for member in list(self.members):
            member.begin()

    def failed(self, error: Exception) -> None:
        """The broker could not be subscribed to: nobody who waits gets in."""
        for member in list(self.members):
            member.subscription.fail_join(error)

    def abandon(self) -> None:
        """Forget everything: it is not subscribed to any more."""
        self._unlinked = ()
        self.trim(0)
        for task in (self._reader, self._snapshots):
            if task is not None:
                task.cancel()

    # -- events come in --------------------------------------------------------------------

    def on_publication(self, publication: Publication) -> None:
        """Take in a message from the broker, whenever and however often it comes."""
        if self.phase is Phase.READY:
            if self._take_in(publication):
                if self._unlinked:
                    self._offer_unlinked()
                return
        elif self.phase is Phase.LEAVING:
            return
        if len(self._unlinked) >= MAX_UNLINKED:
            # The history knows them all.
            self._unlinked = ()
        self._unlinked = [*self._unlinked, publication]
        if self.phase is Phase.READY:
            self.refresh()

    def refresh(self) -> None:
        """Compare with the history: something may have been missed."""
        self._stale = True
        if self.phase is Phase.READY:
            self._work()

    def compare(self, sent: tuple[str, str], head: Head) -> None:
        """Take note of the broker's head.

        Args:
            sent: the epoch and the position that were held when it was asked for.
            head: the answer.
        """
        if self.phase is not Phase.READY:
            return
        self.verified = self._monotonic()
        chain = self.chain
        if (head.epoch, head.position) != sent and not (
            head.epoch == chain.epoch and chain.reached(head.position, sent[1])
        ):
            self.refresh()

    def expect_many(self) -> None:
        """More events are about to come in at once than streams are pushed."""
        if self.phase is Phase.READY:
            self._step_back()

    def _step_back(self) -> None:
        """Let all who are live read by themselves what is about to come in at once.

        A gap that heals, or a thousand events in one request, is no fault of theirs: pushed to,
        they would be evicted for it.
        """
        place = self.head_place()
        for member in tuple(self.members):
            member.step_back(place)

    def _take_in(self, publication: Publication) -> bool:
        """Offer an event to the chain and, if it is new, to all; tell whether it is dealt with."""
        frame = EventFrame(self.name, self._prefix_of(publication.epoch), publication)
        return self._take_frame(frame) is not Link.UNLINKED

    def _take_frame(self, frame: EventFrame) -> Link:
        before = self.chain.bytes
        link = self.chain.offer(frame)
        if link is Link.APPENDED:
            self.verified = self._monotonic()
            # A snapshot: an eviction takes its stream out while this runs.
            for member in tuple(self.members):
                if member.live:
                    member.subscription.offer(member, frame)
            if not before:
                history_budget.track(self)
            history_budget.charge(_COPIES * (self.chain.bytes - before))
        return link

    def _offer_unlinked(self) -> None:
        """Try again what did not link; what still does not is for the history to answer."""
        if len(self._unlinked) > BURST:
            self._step_back()
        moved = True
        while moved and self._unlinked:
            waiting, self._unlinked = self._unlinked, ()
            self._unlinked = [one for one in waiting if not self._take_in(one)]
            moved = len(self._unlinked) < len(waiting)
        if self._unlinked:
            self.refresh()

    def _resync(self, reason: ResyncReason, head: Head, news: Sequence[Publication] = ()) -> None:
        """The history cannot bridge a gap: all who are live go on at a place of it.

        Args:
            reason: why.
            head: the place.
            news: what follows it and nobody here has had.
        """
        last = self.chain.head
        self.chain.reset(head)
        self._pages = None
        place = self.head_place()
        earliest = news[0].position if news else None
        live = sum(member.live for member in self.members)
        _log.info("channel %s: resync of %d streams: %s", self.name, live, reason)
        for member in tuple(self.members):
            if member.live:
                member.resync_live(reason, last, place, earliest)
        if len(news) > BURST:
            self._step_back()
        for publication in news:
            self._take_in(publication)

    @property
    def counts(self) -> NodeCounts:
        """Where its node counts what happens."""
        return self._host.counts

    # -- what members wait for ---------------------------------------------------------------

    def wait(self, member: Member) -> None:
        """A member needs something fetched."""
        assert member.need is not None  # noqa: S101 - it says what
        self._waiting.setdefault(member.need, {})[member] = None
        if member.need is Need.SNAPSHOT:
            if self._snapshots is None:
                name = f"snapshot of {self.name}"
                self._snapshots = self._host.start_task(self._fetch_snapshots, name)
        else:
            if member.catching_up and self._wake_reader is not None:
                self._wake_reader.set()
            self._work()

    def cached_page(self, position: str) -> tuple[Sequence[EventFrame], int] | None:
        """Find the events after a position of the current epoch; see `PageCache.find`."""
        return None if self._pages is None else self._pages.find(position)

    def _cache_page(self, frames: Sequence[EventFrame]) -> None:
        before = self.retained_bytes
        if self._pages is None:
            self._pages = PageCache()
            history_budget.track(self)
        self._pages.add(frames)
        history_budget.charge(self.retained_bytes - before)

    def expire_pages(self, now: float) -> None:
        """Drop the cached pages if no client has needed a read recently."""
        if self._pages is not None and now - self._last_read > _CACHE_SECONDS:
            self._pages = None

    def serve(self, member: Member) -> None:
        """A member has what it needed, or has gone."""
        for need, waiting in tuple(self._waiting.items()):
            waiting.pop(member, None)
            if not waiting:
                del self._waiting[need]

    def _who_wait(self, need: Need) -> list[Member]:
        return list(self._waiting.get(need, ()))

    def _work(self) -> None:
        if self._reader is None:
            self._reader = self._host.start_task(self._read, f"reader of {self.name}")

    async def _read(self) -> None:
        """Read history, one page at a time, for as long as it is needed."""
        failures = 0
        try:
            while self._next_job() is not None:
                if failures:
                    await self._pause(min(_MAX_PAUSE, READ_PAUSE * 2 ** min(failures, 10)))
                else:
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
                            "channel %s: its history cannot be read: %r",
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
        if self._healing or any(one.catching_up for one in self._waiting.get(Need.PAGE, ())):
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
        """Choose what to read, in turns, so that no kind of reader starves another."""
        if self.phase is not Phase.READY:
            return None
        waiting = self._waiting
        jobs = [
            job
            for needed, job in (
                (self._stale or Need.FRESH in waiting, self._read_fresh),
                (Need.TAIL in waiting, self._read_tail),
                (Need.PAGE in waiting or Need.BEGINNING in waiting, self._read_page),
            )
            if needed
        ]
        return jobs[self._turn % len(jobs)] if jobs else None

    # -- the three reads -----------------------------------------------------------------------

    async def _read_fresh(self) -> None:
        """Bring the ring to the broker's head: heal what was missed, or say that it is gone."""
        chain = self.chain
        waiting = self._who_wait(Need.FRESH)
        answered, self._unlinked = self._unlinked, ()
        was_stale, self._stale = self._stale, False
        self._healing = False
        after, lives = chain.head, chain.lives
        try:
            page = await self._history(after=after)
            since = self._looks_back(page, after, answered)
            if since is not None:
                await self._pause(READ_PAUSE)
                page = await self._history(after=since)
        except BaseException:
            self._unlinked = [*answered, *self._unlinked]
            self._stale |= was_stale
            raise
        if self.phase is not Phase.READY:
            return
        gap = self._extend(page, after) if chain.lives == lives else "uncertain"
        if gap == "ring_evicted":
            self._resync(gap, page.head)
        elif gap is not None and gap != "uncertain":
            # Another history than the one that the streams know: what it has is news to them.
            start, news = self._news(page, answered)
            self._resync(gap, Head(page.epoch, start), news)
        if gap == "uncertain" or (gap != "ring_evicted" and not page.complete):
            # Only the last page answers what was received before it was asked for.
            self._unlinked = [*answered, *self._unlinked]
            self._stale = True
            self._healing = gap is None and chain.head != after
            return
        if gap is None and answered:
            self.counts.gaps_healed += 1
        self.verified = self._monotonic()
        self._offer_unlinked()
        for number, member in enumerate(waiting):
            if member.need is Need.FRESH:
                member.answer_fresh()
            if number % ANSWERS == ANSWERS - 1:
                await asyncio.sleep(0)

    def _looks_back(
        self, page: HistoryPage, after: str, messages: Sequence[Publication]
    ) -> str | None:
        """Tell from where a page is needed that shows where another history begins.

        What is new in it may sort before ``after``, the head of then, where a clock went back.

        Returns:
            ``None`` if this page shows it, or is of the history that the node knows.
        """
        chain = self.chain
        if page.epoch == chain.epoch and _start_of(page) >= after:
            return None
        start, _ = self._news(page, messages)
        if page.epoch != chain.epoch:
            return "" if start else None
        return None if chain.holds(start) or chain.base >= after else chain.base

    def _news(
        self, page: HistoryPage, messages: Sequence[Publication]
    ) -> tuple[str, Sequence[Publication]]:
        """Return what a page of another history has that is not in the ring, and its ``prev``.

        Before it stands what that history has dropped, or never kept, and messages have brought.
        """
        chain = self.chain
        ours = page.epoch == chain.epoch
        news = [one for one in page.publications if not (ours and chain.holds(one.position))]
        start = news[0].prev if news else page.head.position
        # Also what has come since the page was asked for: its head may be among that.
        came = [*messages, *self._unlinked]
        held = {one.position: one for one in came if one.epoch == page.epoch}
        earlier: list[Publication] = []
        while start in held and not (ours and chain.holds(start)):
            earlier.append(held.pop(start))
            start = earlier[-1].prev
        return start, [*reversed(earlier), *news]

    def _extend(self, page: HistoryPage, after: str) -> ResyncReason | Literal["uncertain"] | None:
        """Take in a page that was read behind ``after``, the head of then.

        Returns:
            ``None`` if it links; why it does not; or that it proves nothing, since the ring has
            moved on so far meanwhile that it cannot be compared any more.
        """
        chain = self.chain
        if page.epoch != chain.epoch:
            return "epoch_reset"
        frames = self._frames(page.publications)
        first = _start_of(page)
        if first != after and not chain.reached(first, after):
            if not chain.holds(after):
                return "uncertain"
            return break_of(after, first) or "history_rewound"
        if len(frames) > BURST:
            self._step_back()
        for frame in frames:
            if self._take_frame(frame) is Link.UNLINKED and frame.position > chain.base:
                return break_of(chain.head, frame.prev) or "ring_evicted"
        return None

    async def _read_page(self) -> None:
        """Serve all who are behind with one page.

        From the oldest place among them; and every other time from the place of who has waited
        longest, or those who come back one after the other would starve those who are further on.
        """
        waiting = self._who_wait(Need.PAGE)
        beginners = self._who_wait(Need.BEGINNING)
        after: str | None = None
        self._oldest_first = not self._oldest_first
        if not beginners or (waiting and not self._oldest_first):
            beginners = []
            places = (member.asks_after() for member in waiting)
            # Those of another epoch only need to hear of this one.
            here = [position for epoch, position in places if epoch == self.chain.epoch]
            first = min(here, default=None) if self._oldest_first else next(iter(here), None)
            after = self.chain.head if first is None else first
            # A page says nothing of the places before it.
            waiting = [
                member
                for member in waiting
                if member.asks_after()[0] != self.chain.epoch or member.asks_after()[1] >= after
            ]
        lives = self.chain.lives
        page = await self._history(after=after)
        if self.phase is not Phase.READY:
            return
        frames = self._frames(page.publications)
        self._extend_by(page, frames)
        if len(self.members) > 1 and (page.epoch, lives) == (self.chain.epoch, self.chain.lives):
            self._cache_page(frames)
        for member in beginners:
            if member.need is Need.BEGINNING:
                member.answer_beginning(page, frames)
        for number, member in enumerate(waiting):
            if member.need is Need.PAGE:
                member.answer_page(page, frames)
            if number % ANSWERS == ANSWERS - 1:
                # Each of them has something to write now. If thousands come back together, the
                # loop would do nothing else for seconds.
                await asyncio.sleep(0)

    async def _read_tail(self) -> None:
        """Serve all who want the newest events with one page, or with as many as it takes.

        Of what does not fit on the first page only the places are kept, to begin at.
        """
        waiting = self._who_wait(Need.TAIL)
        count = max(member.count for member in waiting)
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
        frames = self._frames(page.publications)[::-1]
        for member in waiting:
            if member.need is Need.TAIL:
                member.answer_tail(page, frames, prevs)

    async def _pause(self, seconds: float) -> None:
        """Wait until the last read is so long ago."""
        # Again, since the timers of some event loops are early by a moment.
        while (left := self._last_read + seconds - self._monotonic()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left)

    async def _history(
        self, *, after: str | None = None, limit: int = READ_LIMIT, newest_first: bool = False
    ) -> HistoryPage:
        self._last_read = self._monotonic()
        self.counts.history_reads += 1
        try:
            async with asyncio.timeout(CALL_SECONDS):
                return await self._host.broker.history(
                    self.name, after=after or None, limit=limit, newest_first=newest_first
                )
        finally:
            # Not when it began: that may be long before the broker has to do with it.
            self._last_read = self._monotonic()

    def _extend_by(self, page: HistoryPage, frames: Sequence[EventFrame]) -> None:
        """Take what a page has beyond the ring's head, if it does: it need not be sent again."""
        if page.epoch == self.chain.epoch:
            beyond = [frame for frame in frames if frame.position > self.chain.head]
            if len(beyond) > BURST:
                self._step_back()
            for frame in beyond:
                if frame.prev == self.chain.head:
                    self._take_frame(frame)
        else:
            self.refresh()

    def _frames(self, publications: Sequence[Publication]) -> list[EventFrame]:
        return [
            EventFrame(self.name, self._prefix_of(publication.epoch), publication)
            for publication in publications
        ]

    # -- snapshots -------------------------------------------------------------------------------

    async def _fetch_snapshots(self) -> None:
        """Fetch the channel's state, once for all who wait and those who come meanwhile."""
        try:
            while waiting := self._who_wait(Need.SNAPSHOT):
                snapshot = None
                try:
                    async with asyncio.timeout(CALL_SECONDS):
                        snapshot = await self._host.snapshot_of(self.name)
                except Exception as error:  # noqa: BLE001 - a user's code, or the broker
                    _log.warning("channel %s: its snapshot could not be had: %r", self.name, error)
                self._answer_snapshot(waiting, snapshot)
                if snapshot is not None:
                    # Who has come since is served too, if it is not older than where he is.
                    later = [
                        (member, *member.asks_after()) for member in self._who_wait(Need.SNAPSHOT)
                    ]
                    reached = [
                        member
                        for member, epoch, position in later
                        if epoch == snapshot.epoch and position <= snapshot.position
                    ]
                    self._answer_snapshot(reached, snapshot)
        finally:
            self._snapshots = None

    def _answer_snapshot(self, members: Iterable[Member], snapshot: Snapshot | None) -> None:
        for member in members:
            if member.need is not Need.SNAPSHOT:
                continue
            try:
                member.answer_snapshot(snapshot)
            except Exception:  # noqa: BLE001 - the others still wait
                _log.exception("channel %s: a snapshot could not be told", self.name)


def _start_of(page: HistoryPage) -> str:
    """Return the place that a page follows, oldest first."""
    publications = page.publications
    return publications[0].prev if publications else page.head.position
