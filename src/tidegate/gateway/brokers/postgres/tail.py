"""Follows the event table and delivers the rows of subscribed channels."""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PAGE_BYTES, Head
from tidegate.gateway.brokers.postgres.rows import decode_event
from tidegate.gateway.position import NONE
from tidegate.gateway.publishing import TURN_BYTES, TURN_EVENTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from tidegate.gateway.brokers.base import BrokerSink
    from tidegate.gateway.brokers.postgres.pool import Pool


_log = logging.getLogger("tidegate.gateway")

_PAGE: Final = 2000
_MIN_POLL: Final = 0.025
_MAX_POLL: Final = 0.1
_SLOW_POLL: Final = 1.0
_RETRY: Final = 0.5


class Tail:
    """Event numbers follow commit order, so one cursor covers all channels."""

    def __init__(self, pool: Pool, sink: BrokerSink) -> None:
        self._pool = pool
        self._sink = sink
        self._on_burst = getattr(sink, "on_burst", None)
        self._channels: dict[str, Callable[[bytes], None] | None] = {}
        self._cursor = 0
        self._server = ""
        self._connected = True
        self._wakeup = asyncio.Event()

    def subscribe(
        self, channels: Iterable[str], receive: Callable[[bytes], None] | None = None
    ) -> None:
        """Deliver the channels' events to the sink, or their payloads to ``receive``."""
        if not self._channels:
            self._pool.on_notify = self.wake
            self._wakeup.set()
        self._channels.update(dict.fromkeys(channels, receive))

    def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivering the channels' events."""
        for channel in channels:
            self._channels.pop(channel, None)

    def wake(self) -> None:
        """Read now."""
        if self._channels:
            self._wakeup.set()

    async def open(self) -> None:
        """Start at the end of the table."""
        self._cursor, self._server, *_ = (await self._pool.call("tail", 0, 0))[0]

    async def run(self) -> None:
        """Read until cancelled."""
        poll, loop = _MIN_POLL, asyncio.get_running_loop()
        while True:
            self._wakeup.clear()
            try:
                poll = _MIN_POLL if await self._read() else min(poll * 1.1, _MAX_POLL)
            except Exception as error:  # noqa: BLE001 - the tail outlives every failure
                if self._connected:
                    trace = not isinstance(error, BrokerUnavailable)
                    _log.warning("cannot read new events: %s", error, exc_info=trace)
                self._disconnect()
                await asyncio.sleep(_RETRY)
                continue
            slow = self._pool.listening or not self._channels
            timer = loop.call_later(_SLOW_POLL if slow else poll, self._wakeup.set)
            try:
                await self._wakeup.wait()
            finally:
                timer.cancel()

    def _disconnect(self) -> None:
        if self._connected:
            self._connected = False
            self._sink.on_disconnected()

    async def _read(self) -> bool:
        limit = _PAGE if self._channels else 0
        (last, server, *_), *rows = await self._pool.call("tail", self._cursor, limit)
        if server != self._server or last < self._cursor:  # a pooler hides reconnects
            self._server, self._cursor = server, min(self._cursor, last)
            self._disconnect()
        wanted, size = [], 0
        for row in rows:
            if row[1] in self._channels:
                wanted.append(row)
                size += row[2]
            if size >= PAGE_BYTES or row is rows[-1]:
                await self._deliver(wanted)
                self._cursor, wanted, size = row[0], [], 0
        if not self._channels:
            self._cursor = last
        if len(rows) == _PAGE:
            self._wakeup.set()
        if not self._connected:
            self._connected = True
            self._sink.on_reconnected()
        return bool(rows)

    async def _deliver(self, rows: list[Any]) -> None:
        numbers = [row[0] for row in rows if row[-1] is None]
        large = dict(await self._pool.call("payloads", numbers)) if numbers else {}
        counts = Counter(row[1] for row in rows)
        announced: set[str] = set()
        turn_events = turn_bytes = 0
        for number, channel, size, epoch, position, prev, attributes, small in rows:
            if (payload := large.get(number, small)) is None or channel not in self._channels:
                continue  # if it was swept meanwhile, the node detects the gap
            if receive := self._channels[channel]:
                receive(payload)
            elif not position:
                self._sink.on_reset(channel, Head(epoch, NONE))
            else:
                if self._on_burst and channel not in announced:
                    announced.add(channel)
                    self._on_burst(channel, counts[channel])
                event = decode_event(epoch, position, prev, attributes, payload)
                self._sink.on_publication(channel, event)
            turn_events, turn_bytes = turn_events + 1, turn_bytes + size
            if turn_events >= TURN_EVENTS // 2 or turn_bytes >= TURN_BYTES // 2:
                # Let streams write, or a burst would overflow the backlog of even a fast client.
                turn_events = turn_bytes = 0
                announced.clear()
                await asyncio.sleep(0)
