"""Broker sinks for tests: one records messages, the other injects faults."""

from __future__ import annotations

import asyncio
import threading
from typing import TYPE_CHECKING, Protocol

import msgspec

if TYPE_CHECKING:
    import random
    from collections.abc import Callable

    from tidegate.gateway.brokers.base import BrokerSink, Head, Publication


class TimerLoop(Protocol):
    """The part of an event loop needed for delayed delivery."""

    def call_later(
        self, delay: float, callback: Callable[..., object], *args: object
    ) -> asyncio.TimerHandle:
        """Call ``callback`` in ``delay`` seconds."""


class RecordingSink:
    """Records a broker's messages.

    Attributes:
        delivered: publications by channel, in arrival order.
        resets: the heads of new epochs, by channel.
        connected: the last reported connection state.
        strangers: the number of calls from threads other than the one that created the sink.
    """

    def __init__(self) -> None:
        self.delivered: dict[str, list[Publication]] = {}
        self.resets: dict[str, list[Head]] = {}
        self.connected = True
        self.strangers = 0
        self._thread = threading.get_ident()
        self._changed = asyncio.Event()

    def of(self, channel: str) -> list[Publication]:
        """Return a channel's publications in arrival order."""
        return self.delivered.get(channel, [])

    def on_publication(self, channel: str, publication: Publication) -> None:
        """Record the call."""
        self.delivered.setdefault(channel, []).append(publication)
        self._note()

    def on_reset(self, channel: str, head: Head) -> None:
        """Record the call."""
        self.resets.setdefault(channel, []).append(head)
        self._note()

    def on_disconnected(self) -> None:
        """Record the call."""
        self.connected = False
        self._note()

    def on_reconnected(self) -> None:
        """Record the call."""
        self.connected = True
        self._note()

    async def until(self, condition: Callable[[], object], seconds: float, what: str) -> None:
        """Wait for ``condition``, rechecking after each message.

        Raises:
            AssertionError: on timeout. The message includes ``what``.
        """
        try:
            async with asyncio.timeout(seconds):
                while not condition():
                    self._changed.clear()
                    await self._changed.wait()
        except TimeoutError:
            raise AssertionError(f"not within {seconds:g} s: {what}") from None

    def _note(self) -> None:
        if threading.get_ident() != self._thread:
            self.strangers += 1
            return
        self._changed.set()


class MessageFaults(msgspec.Struct, kw_only=True):
    """Fault probabilities per message. They can be changed at any time.

    Attributes:
        lose: the message is dropped.
        delay: it arrives late, possibly after later messages.
        double: it arrives twice.
        swap: it arrives after its successor.
        max_delay: the maximum delay in seconds.
    """

    lose: float = 0.0
    delay: float = 0.0
    double: float = 0.0
    swap: float = 0.0
    max_delay: float = 0.05

    def stop(self) -> None:
        """Stop injecting faults."""
        self.lose = self.delay = self.double = self.swap = 0.0


class FaultySink:
    """Drops, delays, duplicates and reorders messages between a broker and its sink.

    Broker messages are only hints, so a node must tolerate all of these. Faults affect events and
    resets; connection changes always arrive.

    Args:
        sink: the wrapped sink.
        faults: the fault probabilities.
        rng: decides the fault of each message.
        loop: schedules delayed messages; the running loop by default.

    Attributes:
        counts: the numbers of lost, delayed, duplicated, swapped and total messages.
    """

    def __init__(
        self,
        sink: BrokerSink,
        faults: MessageFaults,
        rng: random.Random,
        *,
        loop: TimerLoop | None = None,
    ) -> None:
        self._sink = sink
        self.faults = faults
        self._rng = rng
        self._loop = loop if loop is not None else asyncio.get_running_loop()
        self._held: dict[str, Callable[[], None]] = {}
        self._closed = False
        self.counts = {"messages": 0, "lost": 0, "delayed": 0, "doubled": 0, "swapped": 0}

    def on_publication(self, channel: str, publication: Publication) -> None:
        """Forward the message, subject to faults."""
        self._pass(channel, lambda: self._sink.on_publication(channel, publication))

    def on_reset(self, channel: str, head: Head) -> None:
        """Forward the message, subject to faults."""
        self._pass(channel, lambda: self._sink.on_reset(channel, head))

    def on_disconnected(self) -> None:
        """Forward the call unchanged."""
        self._sink.on_disconnected()

    def on_reconnected(self) -> None:
        """Forward the call unchanged."""
        self._sink.on_reconnected()

    def close(self) -> None:
        """Stop forwarding messages and drop those in flight."""
        self._closed = True
        self._held.clear()

    def _pass(self, channel: str, tell: Callable[[], None]) -> None:
        draw = self._rng.random
        faults = self.faults
        self.counts["messages"] += 1
        held = self._held.pop(channel, None)
        if draw() < faults.lose:
            self.counts["lost"] += 1
        elif draw() < faults.swap and held is None:
            self.counts["swapped"] += 1
            self._held[channel] = tell
            return
        elif draw() < faults.delay:
            self.counts["delayed"] += 1
            self._later(tell)
        else:
            self._now(tell)
        if draw() < faults.double:
            self.counts["doubled"] += 1
            self._later(tell)
        if held is not None:
            self._now(held)

    def _now(self, tell: Callable[[], None]) -> None:
        if not self._closed:
            tell()

    def _later(self, tell: Callable[[], None]) -> None:
        self._loop.call_later(self._rng.uniform(0.0, self.faults.max_delay), self._now, tell)
