"""The I/O-free base class of `SessionView` and `ChannelView`."""

from __future__ import annotations

import copy
from abc import abstractmethod
from typing import TYPE_CHECKING, Any, Final

from tidegate.client.control import CONTROL_PAYLOADS, SESSION_TERMINAL, STREAM_TERMINAL
from tidegate.client.state import Applied

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.client.cursor import Cursor
    from tidegate.client.events import StreamEvent


# Control frames that are never passed to `reduce`.
_CONTROL_TYPES: Final = CONTROL_PAYLOADS.keys() - {"event_unserializable"}


class StreamView[S]:
    """Reduces a stream's events into a state, and requests a reload after a gap.

    Attributes:
        state: the current state.
        resyncs: the number of resyncs so far.
        last_resync: the latest ``state_resync_required`` frame.
        terminal_event: the first frame that ended the stream; ``session_closed`` replaces it.
        place: the cursor matching the state.
        reopen_at: where to reopen the stream after a load; ``None`` to keep it open.
    """

    def __init__(self, reduce: Callable[[S, StreamEvent], S], initial: S | None) -> None:
        self._reduce = reduce
        self._initial = initial
        self.state: S = self._first_state()
        self.resyncs = 0
        self.last_resync: StreamEvent | None = None
        self.terminal_event: StreamEvent | None = None
        self.place: Cursor | None = None
        self.reopen_at: Cursor | None = None
        # Channels awaiting a reload, oldest first. A session uses the key "".
        self._awaiting: dict[str, None] = {}

    @property
    def awaiting_resync(self) -> bool:
        """Whether events were missed and the state must be replaced."""
        return bool(self._awaiting)

    @property
    def awaiting_load(self) -> bool:
        """Whether ``load`` must be called, because no snapshot will arrive in the stream."""
        return self.awaiting_resync

    @property
    def ended(self) -> bool:
        """Whether the session has closed."""
        return self.terminal_event is not None and self.terminal_event.type in SESSION_TERMINAL

    def apply(self, event: StreamEvent) -> Applied:
        """Apply the next frame.

        On `Applied.RESYNC`, the caller loads the state, then reopens the stream at `reopen_at` if
        that is set.
        """
        if event.type == "state_resync_required":
            return self._resync(event)
        if event.type == "channel_snapshot":
            return self._snapshot(event)
        if event.type in STREAM_TERMINAL:
            if self.terminal_event is None:
                self.terminal_event = event
            return Applied.NOTHING
        if event.type == "replay_complete":
            self._caught_up(event)
            return Applied.CAUGHT_UP
        if event.type in _CONTROL_TYPES:
            self._on_control(event)
            return Applied.NOTHING
        last = event.type in SESSION_TERMINAL
        waits = (event.channel or "") in self._awaiting
        if waits and not last:
            self._on_skipped(event)
            return Applied.NOTHING
        if not self._is_new(event):
            return Applied.NOTHING
        self.state = self._reduce(self.state, event)
        if last and not self.ended:
            self.terminal_event = event
        if not waits:
            self._applied(event)
        return Applied.CHANGED

    @abstractmethod
    def wants_load(self, channels: tuple[str, ...]) -> bool:
        """Return whether a view without a cursor loads its state before connecting."""

    @abstractmethod
    def ask(self) -> Any:
        """Call ``load`` for the pending resync."""

    @abstractmethod
    def loaded(self, answer: Any) -> None:
        """Reset the view to a loaded state."""

    @abstractmethod
    def _resync(self, event: StreamEvent) -> Applied: ...

    @abstractmethod
    def _snapshot(self, event: StreamEvent) -> Applied: ...

    @abstractmethod
    def _caught_up(self, event: StreamEvent) -> None: ...

    @abstractmethod
    def _on_control(self, event: StreamEvent) -> None: ...

    def _on_skipped(self, event: StreamEvent) -> None:
        """Handle an event that was skipped during a resync."""

    @abstractmethod
    def _is_new(self, event: StreamEvent) -> bool: ...

    @abstractmethod
    def _applied(self, event: StreamEvent) -> None: ...

    def _first_state(self) -> S:
        state: Any = copy.deepcopy(self._initial)  # None is valid if the caller's S allows it
        return state  # type: ignore[no-any-return]

    def _start_resync(self, name: str, event: StreamEvent) -> Applied:
        """Stop applying a channel's or session's events until its state is loaded."""
        self._awaiting[name] = None
        self.resyncs += 1
        self.last_resync = event
        return Applied.RESYNC

    def _clear_terminal_event(self) -> None:
        """Clear a stream's terminal event after a load; keep ``session_closed``."""
        if not self.ended:
            self.terminal_event = None
