"""The transports of the event bus."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate._internal.extras import build_lazy_getattr
from tidegate.events.transports.base import (
    BusContext,
    Capabilities,
    Deliver,
    Frame,
    GroupInfo,
    OnFailure,
    StreamInfo,
    StreamTransport,
    SubscriptionSpec,
    Transport,
    TransportSubscription,
    TxTransport,
)
from tidegate.events.transports.memory import FullPolicy, MemoryTransport

if TYPE_CHECKING:
    from tidegate.events.outbox import OutboxTransport as OutboxTransport
    from tidegate.events.transports.jetstream import JetStreamTransport as JetStreamTransport
    from tidegate.events.transports.live import LiveTransport as LiveTransport
    from tidegate.events.transports.redis_stream import RedisStreamTransport as RedisStreamTransport

__all__ = [
    "BusContext",
    "Capabilities",
    "Deliver",
    "Frame",
    "FullPolicy",
    "GaveUp",
    "GroupInfo",
    "MemoryTransport",
    "OnFailure",
    "StreamInfo",
    "StreamTransport",
    "SubscriptionSpec",
    "Transport",
    "TransportSubscription",
    "TxTransport",
]

GaveUp = OnFailure
"""Compatibility alias."""

# These need extras, so they are imported on first use and left out of __all__.
_MODULES = {
    "JetStreamTransport": "tidegate.events.transports.jetstream",
    "LiveTransport": "tidegate.events.transports.live",
    "OutboxTransport": "tidegate.events.outbox",
    "RedisStreamTransport": "tidegate.events.transports.redis_stream",
}

if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(__name__, _MODULES)
