"""State derived from the events of one or more channels."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from tidegate.client.chain import ChannelPosition, parse_position
from tidegate.client.control import ChannelSnapshot
from tidegate.client.cursor import Cursor
from tidegate.client.follow import Following, SyncFollowing
from tidegate.client.load import LoadedChannel
from tidegate.client.state import Applied
from tidegate.client.stream import connect
from tidegate.client.stream_sync import connect_sync
from tidegate.client.stream_view import StreamView

if TYPE_CHECKING:
    from tidegate.client.events import StreamEvent
    from tidegate.client.stream import ClientStream
    from tidegate.client.stream_sync import SyncClientStream


Snapshot = LoadedChannel | Mapping[str, Any] | None
"""The result of ``load``: a `LoadedChannel`, the snapshot route's JSON, or ``None``."""


class ChannelView[S](StreamView[S]):
    """Reduces channel events into a state, and reloads the state after a gap.

    ::

        view = ChannelView(partial(load_channel, url), reduce, initial=0)
        async with view.follow(url, channels=["room:1"]) as states:
            async for state in states:
                show(state)

    Each event passes through `reduce` once, in channel order. After ``state_resync_required``, the
    channel's events are skipped (`awaiting_resync`) until its state is loaded or arrives as a
    ``channel_snapshot``.

    A single-channel view then reopens the stream at the snapshot's cursor. That cursor cannot
    resume other channels, so a multi-channel view keeps its stream and skips the events that the
    snapshot already includes. A resync of one channel does not pause the others. All channels share
    one state, so `reduce` may need to check ``event.channel``.

    `follow` and `follow_sync` drive the view. For a custom loop, call `apply` and `loaded`, which
    do no I/O. Not safe for concurrent use by threads or tasks.

    Args:
        load: takes a channel name and returns a `Snapshot`; may be async with `follow`. Without it,
            the view relies on snapshots in the stream, which the namespace must enable.
        reduce: computes the next state from the current one and an event. It receives no control
            frames. Its exceptions propagate from `apply`, leaving the event unapplied.
        initial: the starting state, deep-copied on each use.
        merge: merges one channel's snapshot into the state; required for multiple channels. The
            snapshot's ``state`` is ``None`` if none is stored. Without `merge`, the snapshot (or
            else `initial`) replaces the state.

    Attributes:
        state: the current state.
        resyncs: the number of resyncs so far.
        last_resync: the latest ``state_resync_required`` frame.
        terminal_event: the ``client_evicted`` or ``stream_error`` since the last load, if any.
        place: the cursor matching the state; ``None`` if unknown or during a resync.
        reopen_at: where to reopen the stream after a load; ``None`` to keep it open.
    """

    def __init__(
        self,
        load: Callable[[str], Awaitable[Snapshot] | Snapshot] | None,
        reduce: Callable[[S, StreamEvent], S],
        *,
        initial: S | None = None,
        merge: Callable[[S, ChannelSnapshot], S] | None = None,
    ) -> None:
        super().__init__(reduce, initial)
        self.load = load
        self._merge = merge
        # The stream's position in each channel.
        self._positions: dict[str, ChannelPosition] = {}
        # The state's position in channels where it is ahead of the stream.
        self._ahead: dict[str, ChannelPosition] = {}
        # The cursor of the latest frame.
        self._cursor: Cursor | None = None
        # The last snapshot's position, until the stream has resumed from it.
        self._tried: ChannelPosition | None = None
        # The newest lost event that caused a reload, per channel.
        self._lost: dict[str, ChannelPosition] = {}
        self._names: set[str] = set()
        self._started: set[str] = set()
        self._gaps: set[str] = set()

    @property
    def complete(self) -> bool:
        """Whether the state has no known gaps.

        False if a channel started mid-history without a snapshot, or its snapshot was too old to
        resume from.
        """
        return not self._gaps

    def loaded(self, answer: Snapshot, channel: str | None = None) -> None:
        """Reset a channel to a loaded state. If `reopen_at` is then set, reopen the stream there.

        Args:
            answer: the result of ``load``.
            channel: defaults to the channel that has waited longest for a resync.

        Raises:
            LoadFailed: the result is not a valid snapshot.
            ValueError: `channel` was omitted and no channel awaits a resync.
        """
        loaded = LoadedChannel.read(answer)
        name = next(iter(self._awaiting), None) if channel is None else channel
        if name is None:
            raise ValueError("no channel awaits a resync; pass channel= to identify the state")
        self._awaiting.pop(name, None)
        self.reopen_at = None
        if loaded.cursor is None:
            self._merge_snapshot(ChannelSnapshot(channel=name, state=None), stored=False)
            self._begin(name)
        else:
            self._merge_snapshot(
                ChannelSnapshot(
                    channel=name,
                    state=loaded.state,
                    position=loaded.position,
                    epoch=loaded.epoch,
                )
            )
            self._started.add(name)
            self._gaps.discard(name)
            self._link(name, ChannelPosition(loaded.epoch, loaded.position), loaded.cursor)
        self._update_cursor()
        self._clear_terminal_event()

    def follow(
        self, source: str | ClientStream, *, channels: Iterable[str] | None = None
    ) -> Following[S]:
        """Connect and reduce events, reloading the state on each resync.

        Args:
            source: a server URL or a stream from `connect`. A stream that is not yet entered is
                entered and closed here. With a URL, channels that have no snapshot start at the
                beginning of their history.
            channels: the channel names, if `source` is a URL that does not include them.

        Returns:
            An async iterator with one state per event or load. Use ``async with`` to close the
            stream even if the loop exits early.
        """
        if isinstance(source, str):
            source = connect(source, channels=channels, from_beginning=True)
        return Following(self, source)

    def follow_sync(
        self, source: str | SyncClientStream, *, channels: Iterable[str] | None = None
    ) -> SyncFollowing[S]:
        """Blocking version of `follow`. ``load`` must be synchronous."""
        if isinstance(source, str):
            source = connect_sync(source, channels=channels, from_beginning=True)
        return SyncFollowing(self, source)

    def wants_load(self, channels: tuple[str, ...]) -> bool:
        """Request an initial load of each channel, if the view has a ``load`` function.

        Raises:
            TypeError: there are multiple channels but no ``merge`` function.
        """
        self._names.update(channels)
        if self.load is not None:
            self._check_merge()
            # Positions from an earlier stream do not apply to the new one.
            self._positions.clear()
            self._ahead.clear()
            self._lost.clear()
            self._tried = self._cursor = None
            self._awaiting.update(dict.fromkeys(channels))
        return self.awaiting_load

    def ask(self) -> Awaitable[Snapshot] | Snapshot:
        """Call ``load`` for the channel that has waited longest."""
        return None if self.load is None else self.load(next(iter(self._awaiting)))

    @property
    def awaiting_load(self) -> bool:
        """Whether ``load`` must be called. Without one, the snapshot arrives in the stream."""
        return self.load is not None and self.awaiting_resync

    def _resync(self, event: StreamEvent) -> Applied:
        data = event.data if isinstance(event.data, dict) else {}
        if data.get("reason") == "replay_budget_exceeded":
            return Applied.NOTHING
        names = list(self._positions) if event.channel is None else [event.channel]
        # The position is in a control frame's data, or in the envelope of a stored gap mark.
        at = parse_position(data) or parse_position(
            {"epoch": event.epoch, "position": event.position}
        )
        if data.get("reason") == "event_lost" and event.channel and at and self.load is not None:
            lost = self._lost.get(event.channel)
            if lost is not None and lost.epoch == at.epoch and at.position <= lost.position:
                # The reloaded state is older than the gap; reloading again would not help.
                self._positions[event.channel] = at
                self._gaps.add(event.channel)
                self._tried = None
                self._move(event)
                return Applied.NOTHING
            self._lost[event.channel] = at
        for name in names or [""]:
            self._names.add(name)
            self._ahead.pop(name, None)
            self._started.add(name)
            if at is None:
                self._positions.pop(name, None)
            else:
                self._positions[name] = at
            self._awaiting[name] = None
        self._move(event)
        return self._start_resync(names[0] if names else "", event)

    def _snapshot(self, event: StreamEvent) -> Applied:
        name = event.channel
        data = event.data
        at = parse_position(data)
        if name is None or at is None or "state" not in data:
            return Applied.NOTHING
        self._merge_snapshot(
            ChannelSnapshot(channel=name, state=data["state"], position=at.position, epoch=at.epoch)
        )
        self._positions[name] = at
        self._ahead.pop(name, None)
        self._awaiting.pop(name, None)
        self._started.add(name)
        self._gaps.discard(name)
        self._tried = None
        self._move(event)
        return Applied.CHANGED

    def _caught_up(self, event: StreamEvent) -> None:
        self._tried = None
        self._move(event)

    def _on_control(self, event: StreamEvent) -> None:
        if event.type == "stream_open" and isinstance(event.data, dict):
            channels = event.data.get("channels")
            denied = event.data.get("denied")
            for name in denied if isinstance(denied, dict) else ():
                self._ahead.pop(name, None)  # the stream will never reach that position
            for name, start in channels.items() if isinstance(channels, dict) else ():
                at = parse_position(start)
                if at is not None:
                    self._opened(name, at, recovered=start.get("recovered") is True)
        self._move(event)

    def _opened(self, name: str, at: ChannelPosition, *, recovered: bool) -> None:
        self._names.add(name)
        self._positions[name] = at
        ahead = self._ahead.pop(name, None)
        if ahead is not None:
            self._wait_for(name, ahead)
        if recovered:
            self._started.add(name)  # the caller supplied a matching state and cursor
        elif name not in self._started:
            self._begin(name)

    def _on_skipped(self, event: StreamEvent) -> None:
        if event.position is not None and event.epoch is not None and event.channel is not None:
            self._positions[event.channel] = ChannelPosition(event.epoch, event.position)
        self._move(event)

    def _begin(self, name: str) -> None:
        """Start a channel's state at the stream's position, if known."""
        at = self._positions.get(name)
        if at is None:
            self._started.discard(name)  # wait for stream_open
            return
        self._started.add(name)
        if at.position:
            self._gaps.add(name)
        else:
            self._gaps.discard(name)

    def _link(self, name: str, loaded: ChannelPosition, cursor: str) -> None:
        """Align the stream with a loaded snapshot."""
        if len(self._names) > 1:
            self._wait_for(name, loaded)
        elif self._positions.get(name) == loaded:
            self._tried = None
        elif self._tried == loaded:
            # The server already failed to resume from this snapshot; reloading would not help.
            self._tried = None
            self._gaps.add(name)
        else:
            self._tried = self._positions[name] = loaded
            self.reopen_at = self._cursor = Cursor.opaque(cursor)

    def _wait_for(self, name: str, loaded: ChannelPosition) -> None:
        """Skip events until the stream reaches the snapshot's position."""
        at = self._positions.get(name)
        if at is None or (at.epoch == loaded.epoch and at.position < loaded.position):
            self._ahead[name] = loaded
        elif at != loaded:
            self._gaps.add(name)

    def _is_new(self, event: StreamEvent) -> bool:
        name = event.channel or ""
        if event.position is None or event.epoch is None:
            return True
        here = ChannelPosition(event.epoch, event.position)
        if here == self._positions.get(name):
            return False
        ahead = self._ahead.get(name)
        if ahead is None:
            return True
        if ahead.epoch == here.epoch and here.position <= ahead.position:
            self._positions[name] = here
            if here == ahead:
                del self._ahead[name]
            self._move(event)
            return False
        if (event.epoch, event.prev) != ahead:
            self._gaps.add(name)
        del self._ahead[name]
        return True

    def _applied(self, event: StreamEvent) -> None:
        self._tried = None
        if event.channel is not None:
            self._started.add(event.channel)
        self._on_skipped(event)

    def _move(self, event: StreamEvent) -> None:
        self._cursor = Cursor.opaque(event.cursor or "") or self._cursor
        self._update_cursor()

    def _update_cursor(self) -> None:
        """Expose the cursor only while the state matches the stream in every channel."""
        self.place = None if self._awaiting or self._ahead else self._cursor

    def _merge_snapshot(self, snapshot: ChannelSnapshot, *, stored: bool = True) -> None:
        self._check_merge()
        if self._merge is not None:
            self.state = self._merge(self.state, snapshot)
        else:
            self.state = snapshot.state if stored else self._first_state()

    def _check_merge(self) -> None:
        if self._merge is None and len(self._names) > 1:
            raise TypeError("a view of several channels requires merge= to combine their snapshots")
