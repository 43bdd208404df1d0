"""The transports of the event bus."""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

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
    from tidegate.events.transports.jetstream import JetStreamTransport as JetStreamTransport
    from tidegate.events.transports.live import LiveTransport as LiveTransport
    from tidegate.events.transports.outbox import OutboxTransport as OutboxTransport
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
    "JetStreamTransport": "jetstream",
    "LiveTransport": "live",
    "OutboxTransport": "outbox",
    "RedisStreamTransport": "redis_stream",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
