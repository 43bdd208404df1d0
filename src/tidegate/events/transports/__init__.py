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
    OnRetry,
    StreamInfo,
    StreamTransport,
    SubscriptionSpec,
    Transport,
    TransportSubscription,
    TxTransport,
)
from tidegate.events.transports.memory import FullPolicy, MemoryTransport

if TYPE_CHECKING:
    from tidegate.events.outbox import HandlerInfo as HandlerInfo
    from tidegate.events.outbox import OutboxAdmin as OutboxAdmin
    from tidegate.events.outbox import OutboxRecord as OutboxRecord
    from tidegate.events.outbox import OutboxStatus as OutboxStatus
    from tidegate.events.outbox import OutboxTransport as OutboxTransport
    from tidegate.events.outbox import RelayInfo as RelayInfo
    from tidegate.events.outbox import TraceEntry as TraceEntry
    from tidegate.events.publish.router import ResolvedRoute, Router
    from tidegate.events.transports.jetstream import JetStreamTransport as JetStreamTransport
    from tidegate.events.transports.live import LiveTransport as LiveTransport
    from tidegate.events.transports.redis_stream import RedisStreamTransport as RedisStreamTransport
    from tidegate.events.transports.relay_target import Entry, RelayTarget

__all__ = [
    "BusContext",
    "Capabilities",
    "Deliver",
    "Entry",
    "Frame",
    "FullPolicy",
    "GaveUp",
    "GroupInfo",
    "MemoryTransport",
    "OnFailure",
    "OnRetry",
    "RelayTarget",
    "ResolvedRoute",
    "Router",
    "StreamInfo",
    "StreamTransport",
    "SubscriptionSpec",
    "Transport",
    "TransportSubscription",
    "TxTransport",
]

GaveUp = OnFailure
"""Compatibility alias."""

# Imported on first use. Those that need an extra are not in `__all__`, so that `import *` works.
_MODULES = {
    "Entry": "tidegate.events.transports.relay_target",
    "HandlerInfo": "tidegate.events.outbox",
    "JetStreamTransport": "tidegate.events.transports.jetstream",
    "LiveTransport": "tidegate.events.transports.live",
    "OutboxAdmin": "tidegate.events.outbox",
    "OutboxRecord": "tidegate.events.outbox",
    "OutboxStatus": "tidegate.events.outbox",
    "OutboxTransport": "tidegate.events.outbox",
    "RedisStreamTransport": "tidegate.events.transports.redis_stream",
    "RelayInfo": "tidegate.events.outbox",
    "RelayTarget": "tidegate.events.transports.relay_target",
    "ResolvedRoute": "tidegate.events.publish.router",
    "Router": "tidegate.events.publish.router",
    "TraceEntry": "tidegate.events.outbox",
}

if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(__name__, _MODULES)
