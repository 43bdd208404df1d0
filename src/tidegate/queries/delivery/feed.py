"""Adds a query's newest result to the frames of a stream."""

from __future__ import annotations

import math
from enum import Enum, auto
from typing import TYPE_CHECKING, Any, NamedTuple

from tidegate.errors import StreamDenied
from tidegate.queries.delivery.sync import encode_end, encode_pending

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Sequence

    from tidegate.channel.frames import EvictionReason
    from tidegate.gateway.subscription.follower import FollowerSource
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.queries.evaluation.outcomes import Outcome
    from tidegate.queries.evaluation.results import SharedResult


class _Sync(Enum):
    """Which ``query_sync`` frame a client needs next."""

    PENDING = auto()
    END = auto()
    NONE = auto()


class _Token(NamedTuple):
    """Marks a frame of the query, with the feed's ``_sent`` and ``_sync`` from before it."""

    sent: str
    sync: _Sync


class QueryFeed:
    """A `WireFeed`, which documents the methods. It owns ``stream``.

    Results are never queued. The feed remembers which one it has sent, so a slow client skips to
    the newest, and up-to-date viewers share a feed like any other streams.

    Args:
        stream: the client's events.
        shared: the result.
        takes_differences: the client can apply edits to the result that it has.
        sync_ms: the Unix time at which the client has asked for a new evaluation, if it has.
    """

    __slots__ = ("_needed", "_sent", "_shared", "_sync", "_sync_ms", "_takes_differences", "stream")

    def __init__(
        self,
        stream: Subscription,
        shared: SharedResult,
        *,
        takes_differences: bool,
        sync_ms: int | None = None,
    ) -> None:
        self.stream = stream
        self._shared = shared
        self._sent = ""  # the digest of the client's outcome
        # The changes that were known when it joined. It receives no result that predates them.
        self._needed = math.inf
        self._takes_differences = takes_differences
        self._sync = _Sync.NONE if sync_ms is None else _Sync.PENDING
        self._sync_ms = sync_ms or 0  # unused without a sync
        shared.viewers[self] = None
        if takes_differences:
            shared.keeps_edits = True

    async def join(self, *, has_result: bool) -> tuple[FollowerSource, ...]:
        """Wait for the query's channels, and return them. Raises as `Subscription.joined` does.

        Unless the client has a result from an earlier request, its evaluation is urgent.
        """
        channels = await self._join_channels()
        if self._sync is not _Sync.NONE:
            self._shared.require_evaluation()
        elif not has_result:
            self._shared.hurry()
        self._needed = self._shared.changes
        return channels

    async def _join_channels(self) -> tuple[FollowerSource, ...]:
        shared = self._shared
        if not shared.query.channels:
            if len(shared.viewers) == 1:  # only a result with viewers ages by itself
                shared.refresh()
            return ()
        watcher = shared.watch()
        await watcher.joined()
        if watcher.denied:
            raise StreamDenied(dict(watcher.denied))
        for channel in watcher.channels:
            limit = channel.options.max_subscribers
            others = channel.streams - 1  # without the query's own subscription
            if limit and others + self._count_open_streams() > limit:
                raise StreamDenied({channel.name: "subscriber_limit"})
        shared.read_changes()
        return watcher.channels

    def _count_open_streams(self) -> int:
        """An ended stream stays a viewer until its response closes, maybe after it reconnects."""
        streams = [viewer.stream for viewer in self._shared.viewers]
        return sum(stream.weight for stream in streams if not stream.backlog.closed)

    def notify(self) -> None:
        if self._has_unsent():
            self.stream.wake()

    def _has_unsent(self) -> bool:
        if self._sync is _Sync.PENDING:
            return True
        return self._find_unsent() is not None or self._find_synced() is not None

    def _find_synced(self) -> Outcome | None:
        """Return the outcome that the client's sync has asked for, until it has been told."""
        if self._sync is not _Sync.END or self.stream.backlog.closed:
            return None
        return self._shared.outcome if self._shared.seen >= self._needed else None

    def _find_unsent(self) -> Outcome | None:
        outcome = self._shared.outcome
        if outcome is None or outcome.digest == self._sent or self.stream.backlog.closed:
            return None
        return outcome if outcome.failed or self._shared.seen >= self._needed else None

    def frames(self) -> list[tuple[bytes, object]]:
        batch = self.stream.frames()
        if self._sync is _Sync.PENDING:
            batch.insert(0, (encode_pending(self._sync_ms), _Token(self._sent, self._sync)))
            self._sync = _Sync.END
        outcome = self._find_unsent()
        if outcome is not None:
            frame = outcome.encode_from(self._sent) if self._takes_differences else outcome.sse
            batch.append((frame, _Token(self._sent, self._sync)))
            self._sent = outcome.digest
        outcome = self._find_synced()
        if outcome is not None:
            batch.append((encode_end(outcome, self._sync_ms), _Token(self._sent, self._sync)))
            self._sync = _Sync.NONE
        return batch

    def chunk(self) -> bytes:
        batch = self.frames()
        self.written(batch, 1)
        return b"".join([frame for frame, _ in batch])

    def written(self, batch: Sequence[tuple[bytes, Any]], streams: int, ago: float = 0.0) -> None:
        events = [(frame, token) for frame, token in batch if type(token) is not _Token]
        self.stream.written(events, streams, ago)

    def put_back(self, unsent: Sequence[object]) -> None:
        self.stream.put_back(_drop_outcomes(unsent))
        self._sent, self._sync = self._find_received(unsent)

    def fork(self, unsent: Sequence[object]) -> QueryFeed:
        stream = self.stream.fork(_drop_outcomes(unsent))
        twin = QueryFeed(stream, self._shared, takes_differences=self._takes_differences)
        twin._needed = self._needed
        twin._sync_ms = self._sync_ms
        twin._sent, twin._sync = self._find_received(unsent)
        return twin

    def _find_received(self, unsent: Sequence[object]) -> _Token:
        """Return what the client has without these frames."""
        current = _Token(self._sent, self._sync)
        return next((token for token in unsent if type(token) is _Token), current)

    def arm(self) -> bool:
        return not self._has_unsent() and self.stream.arm()

    @property
    def idle(self) -> bool:
        shared = self._shared
        has_outcome = shared.outcome is not None and shared.outcome.digest == self._sent
        return has_outcome and self._sync is _Sync.NONE and self.stream.idle

    def share_key(self) -> Hashable | None:
        if not self.idle:
            return None
        return self._shared, self._takes_differences, self.stream.share_key()

    def abort(self) -> None:
        self.stream.abort()
        self._shared.remove(self)

    # -- the rest concerns only the stream's events ----------------------------------------

    @property
    def on_ready(self) -> Callable[[], None] | None:
        return self.stream.on_ready

    @on_ready.setter
    def on_ready(self, callback: Callable[[], None] | None) -> None:
        self.stream.on_ready = callback

    @property
    def done(self) -> bool:
        return self.stream.ended

    @property
    def lagging(self) -> Hashable | None:
        return self.stream.lagging

    @property
    def evicted(self) -> bool:
        return self.stream.evicted

    @property
    def waiting_bytes(self) -> int:
        return self.stream.waiting_bytes

    def rest(self) -> bytes:
        return self.stream.rest()

    def disarm(self) -> None:
        self.stream.disarm()

    def evict(self, reason: EvictionReason) -> None:
        self.stream.evict(reason)

    def eviction_frames(self) -> list[bytes]:
        return self.stream.eviction_frames()

    def lead(self) -> None:
        self.stream.lead()

    def add_subscribers(self, streams: int) -> None:
        self.stream.add_subscribers(streams)

    def statistics(self) -> object:
        return self.stream.statistics()


def _drop_outcomes(tokens: Sequence[object]) -> list[object]:
    return [token for token in tokens if type(token) is not _Token]
