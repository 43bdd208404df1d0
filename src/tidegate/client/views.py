"""State derived from the events of a session."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from tidegate.client.cursor import Cursor
from tidegate.client.follow import Following, SyncFollowing
from tidegate.client.load import Loaded
from tidegate.client.state import Applied
from tidegate.client.stream_view import StreamView

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Mapping

    from tidegate.client.events import StreamEvent
    from tidegate.client.stream import ClientStream
    from tidegate.client.stream_sync import SyncClientStream


class SessionView[S](StreamView[S]):
    """Reduces session events into a state, and reloads the state after a gap.

    ::

        view = SessionView(lambda: load_session(url), reduce, initial=0)
        async with view.follow(url) as states:
            async for state in states:
                show(state)

    Each event passes through `reduce` once, in order; duplicates are skipped. After
    ``state_resync_required``, only terminal events are applied (`awaiting_resync`) until a state is
    loaded or arrives as a ``channel_snapshot``. The reason ``replay_budget_exceeded`` loses no
    events and needs no reload.

    `follow` and `follow_sync` drive the view. For a custom loop, call `apply` and `loaded`, which
    do no I/O. Not safe for concurrent use by threads or tasks.

    Args:
        load: returns a `Loaded` or the ``/load`` route's JSON; may be async with `follow`.
        reduce: computes the next state from the current one and an event. It receives
            ``session_closed`` and ``event_unserializable``, but no other control frames. Its
            exceptions propagate from `apply`, leaving the event unapplied.
        initial: the starting state, also used when the loaded state is ``None``; deep-copied on
            each use.

    Attributes:
        state: the current state.
        resyncs: the number of resyncs so far.
        last_resync: the latest ``state_resync_required`` frame.
        terminal_event: the first frame that ended the stream; ``session_closed`` replaces it.
        complete: the last load reported no missing events.
        place: the cursor matching the state; ``None`` before the first event or load.
        reopen_at: the cursor of the last load, if any.
    """

    def __init__(
        self,
        load: Callable[[], Awaitable[Loaded | Mapping[str, Any]] | Loaded | Mapping[str, Any]],
        reduce: Callable[[S, StreamEvent], S],
        *,
        initial: S | None = None,
    ) -> None:
        super().__init__(reduce, initial)
        self.load = load
        self.complete = True
        # The last load reported a permanent gap, so a resync for that gap needs no reload.
        self._gap_known = False

    def loaded(self, answer: Loaded | Mapping[str, Any]) -> None:
        """Reset the view to a loaded state. The caller then reopens the stream at `place`.

        Raises:
            LoadFailed: the value is not a session state.
        """
        loaded = Loaded.read(answer)
        self.place = self.reopen_at = Cursor.given(loaded.last_event_id, loaded.epoch)
        self.state = self._first_state() if loaded.state is None else loaded.state
        self.complete = loaded.complete
        self._awaiting.clear()
        self._gap_known = not loaded.complete
        self._clear_terminal_event()

    def follow(self, source: str | ClientStream) -> Following[S]:
        """Connect and reduce events, reloading the state on each resync.

        Args:
            source: a session URL or a stream from `connect`. A stream that is not yet entered is
                entered and closed here.

        Returns:
            An async iterator with one state per event or load. Use ``async with`` to close the
            stream even if the loop exits early.
        """
        return Following(self, source)

    def follow_sync(self, source: str | SyncClientStream) -> SyncFollowing[S]:
        """Blocking version of `follow`. ``load`` must be synchronous."""
        return SyncFollowing(self, source)

    def wants_load(self, channels: tuple[str, ...]) -> bool:  # noqa: ARG002 - a session has none
        """Always load before connecting."""
        return True

    def ask(self) -> Awaitable[Loaded | Mapping[str, Any]] | Loaded | Mapping[str, Any]:
        """Call ``load``."""
        return self.load()

    def _resync(self, event: StreamEvent) -> Applied:
        reason = event.data.get("reason") if isinstance(event.data, dict) else None
        if reason == "replay_budget_exceeded" or (reason == "ring_evicted" and self._gap_known):
            return Applied.NOTHING
        return self._start_resync("", event)

    def _snapshot(self, event: StreamEvent) -> Applied:
        data = event.data
        if not isinstance(data, dict) or "state" not in data:
            return Applied.NOTHING
        self.state = data["state"]
        self.place = Cursor.read(event.cursor or "", event.epoch) or self.place
        self._awaiting.clear()
        self.complete = True
        return Applied.CHANGED

    def _caught_up(self, event: StreamEvent) -> None:  # noqa: ARG002 - see the base
        self._gap_known = False

    def _on_control(self, event: StreamEvent) -> None:
        """Ignore other control frames; they do not affect a session's state."""

    def _is_new(self, event: StreamEvent) -> bool:
        cursor = Cursor.read(event.cursor or "", event.epoch)
        return event.id is None or cursor is None or cursor.after(self.place) is cursor

    def _applied(self, event: StreamEvent) -> None:
        self.place = Cursor.read(event.cursor or "", event.epoch) or self.place
