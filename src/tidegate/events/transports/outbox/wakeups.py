"""Tells a relay's lanes when to look for rows, so that they need not poll.

Three things do: a notification from the database, a write in this process while notifications do
not arrive, and a slow safety poll. The last finds rows that were inserted without a notification,
as by a trigger. The lane then polls by itself for a while.
"""

from __future__ import annotations

import asyncio
import contextlib
from typing import TYPE_CHECKING, Final

from tidegate.backends.postgres_listener import Subscription
from tidegate.events.transports.outbox.notifier import (
    CLAIMS_CHANGED,
    NOTIFY_CHANNEL,
    RELAY_STOPPED,
    SINGLE_COMMIT,
    local_relays,
)

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from tidegate.events.transports.outbox.database import OutboxDatabase
    from tidegate.events.transports.outbox.lane import Lane


_LISTENING_POLL: Final = 1.0
_ONLY_POLL: Final = 0.5
_SPARE_TURN: Final = 15
"""Polls between the reads of spare lanes, in a relay that has no other work."""


class Wakeups:
    """Call `start` and `stop` once each, and `poll` every `interval`.

    Args:
        database: the outbox's.
        lanes: a view of the relay's lanes.

    Attributes:
        on_write: called when rows may have been added.
        on_claims: called when another relay has changed its claims or stopped.
        asleep: report every local write, because the connection may have been lost unnoticed.
    """

    def __init__(self, database: OutboxDatabase, lanes: Collection[Lane]) -> None:
        self.on_write: Callable[[], None] = lambda: None
        self.on_claims: Callable[[], None] = lambda: None
        self.asleep = False
        self._database = database
        self._lanes = lanes
        self._loop = asyncio.get_running_loop()
        self._listener = None if database.shared is None else database.shared.listener
        self._subscription = Subscription(NOTIFY_CHANNEL, self._on_notify, self._on_lost)
        self._write_reported = False  # `_on_local_write` is scheduled
        self._polls = 0
        self._last_poll: tuple[int | None, int] = None, 0  # the first pending id, and the floor

    def start(self, *, notify: bool) -> None:
        """Start receiving local writes and, with ``notify``, the database's notifications."""
        local_relays[self._report_write] = self._database.name
        if notify and self._listener is not None:
            self._listener.subscribe(self._subscription)

    def stop(self) -> None:
        """Undo `start`. Idempotent."""
        local_relays.pop(self._report_write, None)
        if self._listener is not None:
            self._listener.unsubscribe(self._subscription)

    def is_listening(self) -> bool:
        """Return whether notifications arrive. Thread-safe."""
        return self._listener is not None and self._listener.serves(self._subscription)

    def interval(self) -> float:
        """Return the seconds between safety polls."""
        return _LISTENING_POLL if self.is_listening() else _ONLY_POLL

    def wake_lanes(self, *, again: bool = False) -> None:
        """Make the lanes read; see `Lane.wake`."""
        for lane in self._lanes:
            lane.wake(again=again)

    async def poll(self) -> None:
        """Make the lanes read if they may have rows, or if their target has lost events."""
        working = [lane for lane in self._lanes if lane.has_slots]
        spares = [lane for lane in working if lane.spare]
        if not (probing := [lane for lane in working if not lane.spare] or spares[:1]):
            return
        found = await asyncio.gather(*(lane.probe() for lane in probing))
        # Spare lanes rarely have rows, so they have no statement of their own. A row of theirs
        # either stays the first pending one, or is passed by the floor of the other lanes.
        first = min((one for one in found if one is not None), default=None)
        floor = min(lane.floor for lane in probing)
        (last_first, last_floor), self._last_poll = self._last_poll, (first, floor)
        self._polls += 1
        if probing[0].spare:
            suspect = first is not None or self._polls % _SPARE_TURN == 0
        else:
            suspect = (first is not None and first == last_first) or floor != last_floor
        for lane in spares if suspect else ():
            lane.poll()

    def _on_notify(self, payload: str) -> None:
        if payload in (CLAIMS_CHANGED, RELAY_STOPPED):
            self.on_claims()
        if payload != CLAIMS_CHANGED:  # a stopped relay may have left rows
            self.on_write()
            self.wake_lanes(again=payload != SINGLE_COMMIT)

    def _on_lost(self) -> None:
        self.wake_lanes()  # which makes them notice a restart, and start polling

    def _report_write(self) -> None:
        if not self._write_reported and (self.asleep or not self.is_listening()):
            self._write_reported = True
            with contextlib.suppress(RuntimeError):  # the loop closed while this thread published
                self._loop.call_soon_threadsafe(self._on_local_write)

    def _on_local_write(self) -> None:
        self._write_reported = False
        self.on_write()
        if not self.is_listening():
            for lane in self._lanes:
                lane.expect_rows()
