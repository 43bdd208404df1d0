"""A stream's subscription: its position in each channel, its queue and its frames."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate._internal.extras import build_lazy_getattr

if TYPE_CHECKING:
    from tidegate.gateway.subscription.delivery import SubscriptionStatistics
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.gateway.subscription.subscription import Subscription

__all__ = ["StreamRequest", "Subscription", "SubscriptionStatistics"]

# Lazy, so that `GatewayEvent` can be imported without the server's dependencies.
__getattr__ = build_lazy_getattr(__name__, dict.fromkeys(__all__, f"{__name__}.subscription"))
