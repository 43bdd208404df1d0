"""A stream's subscription: its position in each channel, its queue and its frames."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from tidegate.gateway.subscription.delivery import SubscriptionStatistics
    from tidegate.gateway.subscription.stream_request import StreamRequest
    from tidegate.gateway.subscription.subscription import Subscription

__all__ = ["StreamRequest", "Subscription", "SubscriptionStatistics"]


def __getattr__(name: str) -> Any:
    # Lazy, so that `GatewayEvent` can be imported without the server's dependencies.
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.subscription"), name)
