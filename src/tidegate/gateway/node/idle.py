"""Chooses the idle channels whose heads a node polls, to detect a lost last notification."""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Final, cast

from tidegate.gateway.brokers.features import supports
from tidegate.gateway.node.reader import CALL_SECONDS
from tidegate.gateway.node.ring import Phase
from tidegate.gateway.publish.appending import overrides

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.gateway.brokers.base import Broker, ChangeLog
    from tidegate.gateway.node.hub import Hub
    from tidegate.gateway.node.local import LocalChannel


_log = logging.getLogger("tidegate.gateway")

_IDLE_SECONDS: Final = 6.0
_JITTER_SECONDS: Final = 3.0
_CHANGES_SECONDS: Final = 2.0
_SAMPLE: Final = 64
_CHANNELS_PER_TURN: Final = 512
_ROTATION_TICKS: Final = 3 * 3600


class IdleChannels:
    """Selects channels that have been quiet for 6 to 9 seconds.

    With a `ChangeLog`, only changed channels and a rotating sample are candidates, so the cost
    follows activity. The sample keeps each channel's metadata alive, and finds changes that the
    log lacks, such as an eviction.
    """

    def __init__(self, broker: Broker, hub: Hub, rng: Callable[[], float]) -> None:
        self._changes = _find_change_log(broker)
        self._hub = hub
        self._rng = rng
        self._candidates: set[LocalChannel] = set()
        self._rotation: list[str] = []  # the channels that this round has not sampled yet
        self._next_read = float("-inf")

    async def select(self, now: float) -> list[LocalChannel]:
        """Return the channels to poll. They stay candidates until `note_checked`."""
        if self._changes is None:
            channels = list(self._hub)
        else:
            self._add_sample()
            channels = list(self._candidates)
        due = []
        for start in range(0, len(channels), _CHANNELS_PER_TURN):
            if start:
                await asyncio.sleep(0)
            for channel in channels[start : start + _CHANNELS_PER_TURN]:
                if self._hub.get(channel.name) is not channel:  # removed or replaced
                    self._candidates.discard(channel)
                elif self._is_due(channel, now):
                    due.append(channel)
        return due

    def note_checked(self, channels: Iterable[LocalChannel]) -> None:
        """Note that selected channels were compared with the broker's heads."""
        self._candidates.difference_update(channels)

    def needs_changes(self, now: float) -> bool:
        """Return whether `read_changes` has work."""
        return self._changes is not None and now >= self._next_read and len(self._hub) > 0

    async def read_changes(self, now: float) -> None:
        """Add the changed channels. Must not run between `select` and `note_checked`."""
        if self._changes is not None and self.needs_changes(now):
            self._next_read = now + _CHANGES_SECONDS
            try:
                async with asyncio.timeout(CALL_SECONDS):
                    self._add(await self._changes.read_changes())
            except Exception as error:  # noqa: BLE001 - poll them all instead
                _log.debug("cannot read the broker's changes: %r", error)
                self._candidates.update(self._hub)

    def _add_sample(self) -> None:
        """Add the next channels of the rotation, which restarts when all have had their turn."""
        if not self._rotation:
            self._rotation = self._hub.names()
        count = max(_SAMPLE, len(self._hub) // _ROTATION_TICKS)
        self._add(self._rotation[-count:])
        del self._rotation[-count:]

    def _is_due(self, channel: LocalChannel, now: float) -> bool:
        overdue = now - channel.verified - _IDLE_SECONDS
        if overdue < 0 or channel.phase is not Phase.READY:
            return False
        followers = channel.followers
        if followers and all(follower.subscription.is_queued for follower in followers):
            return False  # no stream could receive a missed event yet, and a check slows the queue
        # The jitter spreads the polls of channels that became quiet together.
        return overdue >= _JITTER_SECONDS * self._rng()

    def _add(self, names: Iterable[str]) -> None:
        self._candidates.update(filter(None, map(self._hub.get, names)))


def _find_change_log(broker: Broker) -> ChangeLog | None:
    """Ignore an inherited log if the subclass overrides `subscribe`, as it may rename channels."""
    if not supports(broker, "lists_changes"):
        return None
    owner = next(base for base in type(broker).__mro__ if "read_changes" in vars(base))
    return None if overrides(broker, owner, "subscribe") else cast("ChangeLog", broker)
