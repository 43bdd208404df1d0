"""Reads a run, verifies that nothing is missing and detects a dead producer."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Any, Final

from tidegate.channel.names import STATE_RESYNC_REQUIRED
from tidegate.errors import BrokerUnavailable, RunFailed
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.frames import EventFrame
from tidegate.runs.log import END, HEARTBEAT, broker_timeout, decode_data

if TYPE_CHECKING:
    from collections.abc import Callable

    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.runs.log import RunLog
    from tidegate.runs.urgent_joins import UrgentJoins


INTERRUPTED: Final = "interrupted"

_CURSOR: Final = re.compile(r"([0-9]{1,16})_(.+)")
_PROBE_SECONDS: Final = 3.0
"""The timeout for reading a silent run's state from the broker."""

_BLOCKED_SECONDS: Final = 1.0

_BUSY_SECONDS: Final = 10.0
"""If another reader has joined this recently, a slow broker is only busy."""


def interruption() -> RunFailed:
    """Build the error for a stream that ends while its run may continue."""
    return RunFailed(INTERRUPTED, "the stream was interrupted before the run ended; reconnect")


def history_lost() -> RunFailed:
    """Build the error for a run with missing records."""
    return RunFailed("history_lost", "part of the run is no longer stored; start a new run")


def producer_lost() -> RunFailed:
    """Build the error for a run whose producer no longer writes."""
    error = "the process that produced this run stopped responding; start a new run"
    return RunFailed("producer_lost", error)


class Reader:
    """One subscription to a run. It stays in `readers` until it ends.

    If the run `saves`, its end is held back until ``on_end`` has returned, or until a probe.

    Attributes:
        channel: holds the run's records.
        on_ready: see `ReadFeed.on_ready`.
        ended: `take` has returned every event that it will return.
        failure: why it ended, unless the run finished.
        can_reconnect: its client continues on another node if this stream is interrupted.
    """

    full: Final = False
    """Makes the subscription serve a slow reader from history instead of evicting it."""

    def __init__(
        self,
        log: RunLog,
        channel: str,
        cursor: str | None,
        readers: set[Reader],
        *,
        saves: bool,
        urgent: UrgentJoins,
    ) -> None:
        self._saves = saves  # Cleared by the mark that follows ``on_end``.
        self._final_taken = False  # The outcome is known, although `end` may wait for that mark.
        self._log = log
        self.channel = channel
        self._readers = readers
        self.on_ready: Callable[[], None] | None = None
        self.ended = False
        self.can_reconnect = True
        self.failure: RunFailed | None = None
        parts = _CURSOR.fullmatch(cursor or "")
        self._version = int(parts[1]) if parts else -1  # Of the last record that was taken.
        self._checked_version = self._version  # As it was at `_progress_at`.
        self._progress_at = asyncio.get_running_loop().time()
        self._request = StreamRequest(
            channels=(channel,), cursor=parts[2] if parts else None, from_beginning=True
        )
        self._has_joined = False  # Set by the first record.
        self._may_join_again = False  # A blocked loop may have made the join time out.
        self._has_requeued = False  # Set when a join that a busy broker has failed is repeated.
        self._urgent = urgent
        self._was_queued = False  # The current join began without a place. Set by `_subscribe`.
        self.subscription: Subscription = self._subscribe()
        readers.add(self)
        if cursor and not parts:
            self.end(RunFailed("invalid_cursor", "the cursor is invalid; reconnect without one"))

    def _subscribe(self) -> Subscription:
        node = self._log.gateway.node
        if self._has_requeued:  # In a wave of readers, the queue gives each one its turn.
            subscription = node.subscribe(self._request, urgent=False)
        else:
            subscription = self._urgent.subscribe(node, self._request)
        subscription.on_ready = self
        self._was_queued = self._has_requeued or self._urgent.lacks_place(subscription)
        return subscription

    @property
    def _is_broker_busy(self) -> bool:
        return asyncio.get_running_loop().time() - self._log.joined_at < _BUSY_SECONDS

    def __call__(self) -> None:
        """Wake the consumer."""
        if self.on_ready is not None:
            self.on_ready()

    @property
    def cursor(self) -> str:
        """The cursor after the event that `take` just returned."""
        return f"{self._version}_{self.subscription.cursor}"

    def take(self) -> EventFrame | None:
        """Return the generator's next event, if one is available."""
        while (entry := self.subscription.take_entry()) is not None:
            frame = entry.frame
            if not isinstance(frame, EventFrame):
                self._urgent.release(self.subscription)  # The opening frame ends the join.
                if frame is not None and frame.type == STATE_RESYNC_REQUIRED:
                    self.end(history_lost())
                continue
            if not self._has_joined:
                self._has_joined = True
                self._log.joined_at = asyncio.get_running_loop().time()
            record = frame.publication
            if record.version is None:  # The mark: ``on_end`` has returned.
                self._saves = False
                if self._final_taken:
                    self.end(self.failure)
            elif record.version == self._version + 1:
                self._version += 1
                if record.type != HEARTBEAT:
                    return frame
            elif record.version != END:  # Versions are consecutive, so a record is missing.
                self.end(history_lost())
            else:
                self._take_final(decode_data(record))
        if not self.ended and self.subscription.ended:
            self._join_again_or_end()
        return None

    def _join_again_or_end(self) -> None:
        if self._may_join_again and not self._has_joined:
            self._may_join_again = False
        elif not self._has_requeued and self.subscription.refused and self._is_broker_busy:
            self._has_requeued = True
        else:
            self.end(interruption())
            return
        self._urgent.release(self.subscription)
        self.subscription.abort()
        self.subscription = self._subscribe()

    def _take_final(self, data: dict[str, Any]) -> None:
        if "code" in data:
            self.failure = RunFailed(data["code"], data["error"])
        elif data["last"] != self._version:
            self.failure = history_lost()
        self._final_taken = True
        self._checked_version = self._version
        self._progress_at = asyncio.get_running_loop().time()
        # A lost producer may never write its mark, and a discarded run is not saved.
        expects_mark = self._saves and data.get("code") != "producer_lost"
        if not expects_mark or data.get("discarded"):
            self.end(self.failure)

    def end(self, failure: RunFailed | None) -> None:
        """Release the subscription. The first outcome wins."""
        if not self.ended:
            self.ended = True
            if not self._final_taken:
                self.failure = failure
            self._readers.discard(self)
            self._urgent.release(self.subscription)
            self.subscription.abort()

    def discount(self, seconds: float, now: float) -> None:
        """Do not count time in which this node's event loop was blocked as silence."""
        self._progress_at = min(now, self._progress_at + seconds)
        if seconds >= _BLOCKED_SECONDS:
            self._may_join_again = True

    def needs_probe(self, now: float, producer_timeout: float) -> bool:
        """Return true once for each `producer_timeout` without a record."""
        silent = self._version == self._checked_version
        if silent and now - self._progress_at < producer_timeout:
            return False
        self._checked_version = self._version
        self._progress_at = now
        # A join has its own deadline, and a probe would wait behind the same reads.
        is_in_wave = self._is_broker_busy or self._was_queued
        return silent and not (self.subscription.is_joining and is_in_wave)

    async def probe(self) -> None:
        """Fail the run if the broker confirms that the producer is silent."""
        if self._final_taken:
            self.end(self.failure)
            return
        version = self._checked_version
        try:
            async with broker_timeout(_PROBE_SECONDS):
                state = await self._log.read_state(self.channel, verify=False)
                if state is None or (state.status == "running" and state.version < version):
                    self.end(history_lost())  # The broker lacks records that this reader has taken.
                elif state.status == "running" and state.version == version:
                    # The broker has nothing newer, so the silence is not this subscription's delay.
                    await self._log.end(self.channel, producer_lost())
        except BrokerUnavailable:
            self.end(interruption())
