"""Client-side continuity check.

In a ``linked`` channel the server never skips events on purpose. Each event's ``prev`` must then
equal the client's position in the same epoch; anything else is a gap.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.errors import ChainBroken

if TYPE_CHECKING:
    from collections.abc import Mapping

    from tidegate.client.events import StreamEvent


class ChannelPosition(NamedTuple):
    """A position within one epoch of a channel."""

    epoch: str
    position: str


class Chains:
    """Tracks a stream's position in each channel across reconnects.

    The first ``stream_open`` sets the positions. A later one does not move them, so the next event
    exposes any gap. Only ``state_resync_required``, ``channel_snapshot`` or a new epoch resets a
    position.
    """

    def __init__(self) -> None:
        self._linked: set[str] = set()
        self._held: dict[str, ChannelPosition] = {}

    def held(self, channel: str) -> str | None:
        """Return the current position in `channel`, if known."""
        held = self._held.get(channel)
        return None if held is None else held.position

    def forget(self) -> None:
        """Discard all positions; the next ``stream_open`` sets them again."""
        self._linked.clear()
        self._held.clear()

    def take(self, event: StreamEvent) -> bool:
        """Process a frame. Return ``False`` for a duplicate event.

        Raises:
            ChainBroken: the event does not follow the current position. The position is then
                discarded, so a connection reports each gap once.
        """
        match event.type:
            case _ if event.position is not None:
                return self._event(event)
            case "stream_open":
                self._opened(event.data)
            case "state_resync_required":
                self._resync(event)
            case "channel_snapshot":
                self._put(event)
            case _:
                pass
        return True

    def _opened(self, data: Any) -> None:
        channels = data.get("channels") if isinstance(data, dict) else None
        for name, start in channels.items() if isinstance(channels, dict) else ():
            if not isinstance(start, dict):
                continue
            if start.get("linked") is True:
                self._linked.add(name)
            else:
                self._linked.discard(name)
            held = self._held.get(name)
            at = parse_position(start)
            if at is not None and (held is None or held.epoch != at.epoch):
                self._held[name] = at

    def _resync(self, event: StreamEvent) -> None:
        data = event.data if isinstance(event.data, dict) else {}
        if data.get("reason") == "replay_budget_exceeded":
            return  # nothing is lost
        if event.channel is None:
            self._held.clear()
        else:
            self._put(event)

    def _put(self, event: StreamEvent) -> None:
        """Reset to the control frame's position, or to the next event if it has none."""
        if event.channel is None:
            return
        at = parse_position(event.data)
        if at is None:
            self._held.pop(event.channel, None)
        else:
            self._held[event.channel] = at

    def _event(self, event: StreamEvent) -> bool:
        channel = event.channel
        position = event.position
        epoch = event.epoch
        if channel is None or position is None or epoch is None:
            return True
        held = self._held.get(channel)
        if held is None and channel not in self._linked:
            return True  # the server has not announced this channel
        if held is not None and held == ChannelPosition(epoch, position):
            return False
        if channel in self._linked and held is not None:
            # The first event of a new epoch has an empty `prev`.
            expected = held.position if held.epoch == epoch else _FIRST
            if event.prev != expected:
                del self._held[channel]
                raise ChainBroken(channel, expected, event.prev, event)
        self._held[channel] = ChannelPosition(epoch, position)
        return True


_FIRST: Final = ""


def parse_position(data: Mapping[str, Any] | Any) -> ChannelPosition | None:
    """Read the epoch and position from the data of a control frame, if it has both."""
    match data:
        case {"epoch": str(epoch), "position": str(position)}:
            return ChannelPosition(epoch, position)
        case _:
            return None
