"""What the reader of a SQLite log has to know about relays, which send ``tidegate_outbox``."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Final, NamedTuple

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Sequence

    from tidegate.events.outbox.relay.log_page import LogRow, Page, RelayedRow
    from tidegate.events.transports.relay_target import RelayTarget

_LINGER_SECONDS: Final = 2.0
"""A relay that was started on demand runs for this long after the last row that needed it."""

_LEAD_SECONDS: Final = 1.0
"""It starts this long before a delayed row is due."""


class RelayControl(NamedTuple):
    """What the reader needs of the relay in its process."""

    set_running: Callable[[bool], Awaitable[None]]  # starts or stops one that runs on demand
    wake: Callable[[], Awaitable[None]]  # after a sleep
    wake_lanes: Callable[[], None]


class RelayDemand:
    """Runs this process's relay only while ``tidegate_outbox`` needs it, because it writes.

    Attributes:
        targets: those for which the relay starts. If it is empty, the relay always runs.
        due_at: monotonic; when the next delayed row needs the relay.
    """

    def __init__(self, relay: RelayControl, target: RelayTarget, targets: Sequence[str]) -> None:
        self.targets = targets
        self.due_at = math.inf
        self._relay = relay
        self._target = target
        self._needed_at: float | None = None  # monotonic; `None` unless it has started the relay

    @property
    def has_started_relay(self) -> bool:
        """Whether the relay runs on demand now."""
        return self._needed_at is not None

    def reset(self) -> None:
        """Note that somebody else stops the relay."""
        self._needed_at = None

    async def update(self, page: Page, *, is_needed: bool) -> None:
        """Start the relay if it is needed or a delayed row is due, and otherwise stop it soon."""
        if not self.targets:
            return
        now = monotonic()
        self.due_at = math.inf if page.due_in is None else now + page.due_in - _LEAD_SECONDS
        if is_needed or self.due_at <= now:
            self._needed_at = now
            await self._relay.set_running(True)
        elif self._needed_at is not None and now > self._needed_at + _LINGER_SECONDS:
            await self._relay.set_running(False)
            self._needed_at = None
            self._target.stand_by(None)


class Overtakers:
    """Finds the rows that a relay has sent ahead of older logged ones.

    A relay that reaches the history file over HTTP has no `LogReader` to hold it back. Without this
    search, the older row would follow the newer one, and no gap would tell the clients.

    Attributes:
        scanned: the id up to which the log has been searched, so that no page searches it again.
    """

    def __init__(self) -> None:
        self.scanned = 0
        self._archived: dict[str, RelayedRow] = {}  # the newest of each channel

    def add(self, page: Page) -> None:
        """Keep what a page's statement has found."""
        self.scanned = page.end
        for relayed in sorted(page.archived, key=lambda relayed: relayed.id):
            self._archived |= dict.fromkeys(relayed.channels.split(), relayed)

    def clear(self) -> None:
        """Forget the rows, because the reader has passed them all."""
        self._archived = {}

    def find(self, row: LogRow, channel: str, page: Page) -> RelayedRow | None:
        """Return a newer row that a relay has already sent to the channel."""
        candidates = [relayed for relayed in page.in_flight if channel in relayed.channels.split()]
        archived = self._archived.get(channel)
        if archived is not None and archived.id > row.id:
            candidates.append(archived)
        for relayed in candidates:
            if relayed.created_at > row.created_at:
                return relayed
        return None
