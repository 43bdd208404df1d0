"""Snapshots of channel and subscription counters."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class ChannelStatistics:
    """A snapshot of a channel's counters."""

    subscribers: int
    """Subscribers attached now."""
    ring_events: int
    """Events held for replay."""
    ring_bytes: int
    """Bytes held for replay; 0 if there is no byte limit, because events are not measured."""
    last_event_id: int
    """The id of the newest event; the channel's ``start_after`` before the first."""
    published: int
    """Events published since the channel was created."""
    evicted: int
    """Subscribers evicted for being too slow."""
    warned: int
    """Warnings sent to slow subscribers."""


@dataclass(frozen=True, slots=True)
class SubscriptionStatistics:
    """A snapshot of a subscription's counters."""

    queued_frames: int
    """Queued live frames, counted against ``max_queued``."""
    queued_bytes: int
    """Queued live bytes, counted against ``max_queued_bytes``."""
    delivered: int
    """Events taken by the consumer; control frames are not counted."""
    warned: int
    """Warnings sent, one each time the backlog reached 75% of a limit."""
    evicted: bool
    """Whether the subscriber was evicted for being too slow."""
