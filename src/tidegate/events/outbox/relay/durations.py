"""The relay's durations that follow from the outbox's settings."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.events.consume.retry import Retry

if TYPE_CHECKING:
    from tidegate.config.events import OutboxTransportConfig


def lease_seconds(config: OutboxTransportConfig) -> float:
    """Return how long a silent relay keeps its slots."""
    return max(config.min_lease, config.relay_interval * config.lease_multiplier)


def retry_policy(config: OutboxTransportConfig) -> Retry:
    """Return the relay's backoff: 2, 4, 8 ... seconds with jitter, up to one hour."""
    return Retry(attempts=config.max_retries, base=2.0, on=BaseException)
