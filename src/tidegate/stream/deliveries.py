"""Delivery counters and the latency histogram. No I/O.

Writing one event to 10,000 streams is recorded in a single call.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Sequence


DELIVERY_SECONDS: Final = (
    *(0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05),
    *(0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0),
)
"""Upper bounds of the delivery latency buckets."""


class Histogram:
    """A histogram that can record many equal observations at once.

    Attributes:
        bounds: inclusive upper bounds of the buckets, ascending.
        counts: observations per bucket, followed by the overflow bucket.
        sum: total of all observed values.
    """

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: Sequence[float]) -> None:
        self.bounds = tuple(bounds)
        self.counts = [0] * (len(self.bounds) + 1)
        self.sum = 0.0

    def observe(self, value: float, times: int = 1) -> None:
        """Record `times` observations of `value`."""
        self.counts[bisect_left(self.bounds, value)] += times
        self.sum += value * times


class Deliveries:
    """Statistics on written events, counted once per stream.

    Attributes:
        events: number of deliveries.
        seconds: publish-to-write latency of live events. Replayed events are excluded, because the
            server did not cause their delay.
    """

    __slots__ = ("events", "seconds")

    def __init__(self) -> None:
        self.events = 0
        self.seconds = Histogram(DELIVERY_SECONDS)
