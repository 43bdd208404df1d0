"""Follows the event table and delivers the rows of subscribed channels."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter, deque
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import Jobs
from tidegate.backends.postgres.listener import NotifySubscription
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PAGE_BYTES, Head
from tidegate.gateway.brokers.postgres.rows import decode_event
from tidegate.gateway.brokers.postgres.summary import decode_summary, hash_channel
from tidegate.gateway.publish.publishing import DeliveryBudget
from tidegate.gateway.wire.position import NONE

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.backends.postgres.listener import Listener
    from tidegate.gateway.brokers.base import BrokerSink
    from tidegate.gateway.brokers.postgres.pool import Pool
    from tidegate.gateway.brokers.postgres.rows import Commit


CHANNEL: Final = "tidegate_broker"
NODE_JOINED: Final = "joined"
"""The payload that wakes sleeping nodes. That of an append is a `Summary`, or empty."""

_log = logging.getLogger("tidegate.gateway")

_PAGE: Final = 2000
_MAX_OWN_COMMITS: Final = 2
_SAFETY_POLL: Final = 1.0
_ONLY_WHEN_WOKEN: Final = 3600.0
_RETRY: Final = 0.5
# Without notifications, polls slow down from the first interval to the second after each event,
# and to the third once there has been none for `_ACTIVE_SECONDS`.
_MIN_POLL: Final = 0.025
_MAX_POLL: Final = 0.1
_QUIET_POLL: Final = 0.5
_ACTIVE_SECONDS: Final = 10.0


class Tail:
    """Reads when it is notified. Event numbers follow commit order, so one cursor is enough.

    A commit that directly follows the cursor needs no read if this process made it, or if its
    notification lists no subscribed channel.

    Attributes:
        server: identifies the event table. It changes with a restart, a failover or a restore.
    """

    def __init__(self, pool: Pool, listener: Listener, sink: BrokerSink) -> None:
        self.server = ""
        self._pool = pool
        self._listener = listener
        self._subscription = NotifySubscription(CHANNEL, self._on_notify, self._on_lost)
        self._sink = sink
        self._on_burst = getattr(sink, "on_burst", None)
        self._channels: dict[str, Callable[[bytes], None] | None] = {}
        self._cursor = 0  # the number of the last event that was delivered or skipped
        self._hashes: Counter[int] = Counter()  # of the channels
        self._own: deque[Commit] = deque(maxlen=_MAX_OWN_COMMITS)  # a dropped one is read back
        self._must_read = False  # set by `_read_soon`, and cleared when a read starts
        self._advancing = False  # `_advance` is running, so nothing else may move the cursor
        self._connected = True  # as the sink was last told
        self._asleep = False
        self._poll = _MIN_POLL
        self._active_until = 0.0
        self._jobs = Jobs(_log)
        self._advance_soon: Callable[[], None] = lambda: None

    def subscribe(
        self, channels: Iterable[str], receive: Callable[[bytes], None] | None = None
    ) -> None:
        """Deliver the channels' events to the sink, or their payloads to ``receive``."""
        if not self._channels:
            self._listener.subscribe(self._subscription)
            self._read_soon()
        for channel in channels:
            if channel not in self._channels:
                self._hashes[hash_channel(channel)] += 1
            self._channels[channel] = receive
        self._active_until = monotonic() + _ACTIVE_SECONDS

    def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivering the channels' events."""
        for channel in channels:
            if channel in self._channels:
                del self._channels[channel]
                self._hashes[hash_channel(channel)] -= 1

    def note_append(self, commit: Commit | None) -> None:
        """Deliver what this process has stored. Without ``commit``, that takes a read."""
        if not self._channels:
            return
        if commit is not None and not self._asleep:
            self._own.append(commit)
            self._advance_soon()
        elif not self._listener.serves(self._subscription):  # or its notification starts one
            self._read_soon()

    async def start(self) -> None:
        """Follow the table from its end."""
        self._cursor, self.server, *_ = (await self._pool.call("tail", 0, 0))[0]
        self._advance_soon = self._jobs.repeat(
            "Reading new events", self._advance, self._choose_pause, wait_first=True, retry=_RETRY
        )
        self._jobs.repeat(
            "Polling for new events", self._check, _SAFETY_POLL, wait_first=True, periodic=True
        )

    async def stop(self) -> None:
        """Stop reading."""
        self._listener.unsubscribe(self._subscription)
        await self._jobs.cancel_tasks()

    async def sleep(self) -> None:
        """Stop reading until `wake`. No channel may have a stream."""
        await self._jobs.pause()
        self._asleep = True

    async def wake(self) -> None:
        """Skip the events of the meantime, which resuming streams read from the history."""
        if self._asleep:
            self._own.clear()
            await self._advance()
            self._asleep = False
            self._jobs.resume()

    def _on_notify(self, payload: str) -> None:
        if payload == NODE_JOINED:
            getattr(self._sink, "on_new_node", tuple)()
        elif self._channels and not self._try_skip(payload):
            self._read_soon()

    def _try_skip(self, payload: str) -> bool:
        """Pass a commit that has nothing for this node. Return whether the cursor is past it."""
        summary = decode_summary(payload)
        if summary is None or summary.server != self.server:
            return False
        is_next = summary.previous == self._cursor and not self._advancing
        if is_next and not any(map(self._hashes.get, summary.hashes)):
            self._cursor = summary.last
        return summary.last <= self._cursor

    def _read_soon(self) -> None:
        self._must_read = True
        self._advance_soon()

    def _on_lost(self) -> None:
        if self._asleep:
            getattr(self._sink, "on_connection_lost", tuple)()
        self._read_soon()

    def _choose_pause(self) -> float:
        if self._listener.serves(self._subscription) or not self._channels:
            return _ONLY_WHEN_WOKEN
        self._poll = min(self._poll * 1.1, _MAX_POLL)
        return self._poll if monotonic() < self._active_until else _QUIET_POLL

    async def _check(self) -> None:
        """Look for events whose notification was lost, and for a change of server."""
        with suppress(BrokerUnavailable):  # the read reports it
            ((last, server, *_),) = await self._pool.call("tail", 0, 0, check=True)
            if (last, server) == (self._cursor, self.server):
                return
        self._read_soon()

    async def _advance(self) -> None:
        self._advancing = True
        try:
            has_passed_own_commits = await self._deliver_own()
            if not has_passed_own_commits or self._must_read or not self._connected:
                self._must_read = False
                # Without a receiver, the read only finds the end of the table.
                await self._read_page(0 if self._asleep or not self._channels else _PAGE)
        except Exception:
            self.note_disconnect()
            raise
        finally:
            self._advancing = False

    async def _deliver_own(self) -> bool:
        """Return whether this process had commits, and the cursor is now past all of them."""
        commits = list(self._own)
        self._own.clear()
        for commit in commits:
            if commit.previous == self._cursor:
                await self._deliver_page(commit.rows)
        return bool(commits) and all(commit.last <= self._cursor for commit in commits)

    def note_disconnect(self) -> None:
        """Report the broker as unavailable, until a read succeeds."""
        if self._connected:
            self._connected = False
            self._sink.on_disconnected()

    async def _read_page(self, limit: int) -> None:
        (last, server, *_), *rows = await self._pool.call("tail", self._cursor, limit, check=True)
        # A pooler hides reconnects. So a failover or restore shows only as another server, or as a
        # table that ends before the cursor. Reporting a reconnect makes the node check its rings.
        if server != self.server or last < self._cursor:
            self.server = server
            self._cursor = min(self._cursor, last)
            self.note_disconnect()
        await self._deliver_page(rows)
        if self._asleep or not self._channels:
            self._cursor = last
        if len(rows) == _PAGE:
            self._read_soon()
        if not self._connected:
            self._connected = True
            self._sink.on_reconnected()

    async def _deliver_page(self, rows: list[Any]) -> None:
        """Deliver the rows that follow the cursor, and move it past them."""
        wanted = []
        size = 0
        for row in rows:
            if row[1] in self._channels:
                wanted.append(row)
                size += row[2]
            if size >= PAGE_BYTES or row is rows[-1]:
                await self._deliver(wanted)
                self._cursor = row[0]
                wanted = []
                size = 0
        if rows:
            self._poll = _MIN_POLL
            self._active_until = monotonic() + _ACTIVE_SECONDS

    async def _deliver(self, rows: list[Any]) -> None:
        numbers = [row[0] for row in rows if row[-1] is None]
        large = dict(await self._pool.call("payloads", numbers)) if numbers else {}
        counts = Counter(row[1] for row in rows)
        announced: set[str] = set()
        budget = DeliveryBudget()
        for number, channel, size, epoch, position, prev, attributes, small in rows:
            if (payload := large.get(number, small)) is None or channel not in self._channels:
                continue  # if it was swept meanwhile, the node detects the gap
            if receive := self._channels[channel]:
                receive(payload)
            elif not position:  # such a row announces a new epoch
                self._sink.on_reset(channel, Head(epoch, NONE))
            else:
                if self._on_burst and channel not in announced:
                    announced.add(channel)
                    self._on_burst(channel, counts[channel])
                event = decode_event(epoch, position, prev, attributes, payload)
                self._sink.on_publication(channel, event)
            if budget.spend(channel, size):
                announced.clear()
                await asyncio.sleep(0)
