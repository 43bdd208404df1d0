"""A stream's subscription: its position in each channel, its queue and its frames.

A `stream_request` names the channels and the cursor. Events then take this way:

1. One `follower` per channel resumes, catches up and goes live, or sends a resync. `start` finds
   where it begins, and `reads` where a page of history lets it continue. The stream's `join`
   waits until all followers know their start.
2. `delivery` merges the followers, and queues live events in the `backlog`. If that overflows,
   `BaseSubscription._evict` in `delivery` evicts the slow client.
3. `subscription` encodes the frames for a writer, and streams that are behind share `batches` of
   them. In-process readers use `iteration` instead, which yields the objects of `events`.

`counts` has the node's counters, which each of these steps updates. `follower` defines the terms.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate._internal.extras import build_lazy_getattr

if TYPE_CHECKING:
    from tidegate.gateway.subscription.delivery import SubscriptionStatistics
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.gateway.subscription.subscription import Subscription

__all__ = ["StreamRequest", "Subscription", "SubscriptionStatistics"]

# Lazy, so that `GatewayEvent` can be imported without the server's dependencies.
if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(
        __name__,
        {
            "StreamRequest": f"{__name__}.stream_request",
            "Subscription": f"{__name__}.subscription",
            "SubscriptionStatistics": f"{__name__}.delivery",
        },
    )
