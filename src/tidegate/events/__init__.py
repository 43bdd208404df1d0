"""Typed domain events: declared by class, routed by type, carried as CloudEvents.

`EventBus` (``bus.py``) assembles the parts. An event goes from ``publish/`` to a transport, which
may be the outbox, and from there through ``consume/`` to a handler.

===============  ============================================================================
Folder           Part
===============  ============================================================================
``model/``       Event classes, their envelope, and patterns of event types
``publish/``     Validates an event, selects its route and sends it
``outbox/``      Stores events in the caller's transaction, and relays them after the commit
``transports/``  Memory, Redis Streams, JetStream, and the gateway's channels
``consume/``     Calls handlers in order per key, and retries a handler that fails
``inbox/``       Drops duplicate deliveries
``middleware/``  Hooks around publishes and handlers
``sql/``         The tables of the outbox and the inbox
===============  ============================================================================

``codec.py`` encodes an envelope as CloudEvents JSON. ``configured.py`` builds a bus's parts from
the settings, ``standalone.py`` builds a bus without application code, and ``shutdown.py`` stops
one. ``dlq.py`` creates dead letters. ``dlq_admin.py`` and ``inspector.py`` serve operators.
``alembic_plugin.py`` shortens the migrations that Alembic generates for the bus and for `Live`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate._internal.extras import build_lazy_getattr
from tidegate.config.events import Route
from tidegate.errors import (
    BackgroundQueueFull,
    BusAlreadyStarted,
    BusNotStarted,
    BusStopped,
    DatabaseUnavailable,
    DelayUnsupported,
    EventBusError,
    GroupRequired,
    HandlerCrashed,
    InboxInProgress,
    InboxLockLost,
    InboxRetentionTooShort,
    InvalidConfig,
    InvalidEventClass,
    InvalidEventType,
    NoRouteMatched,
    PayloadTooLarge,
    Permanent,
    QueueFull,
    SchemaMismatch,
    ShutdownTimeout,
    SubscribeUnsupported,
    TransportNotFound,
    TransportUnavailable,
    TxBackgroundConflict,
    TxRequired,
    UnknownPayload,
)
from tidegate.events.consume.reporting import ErrorSink
from tidegate.events.consume.retry import Retry
from tidegate.events.middleware import Delivery, MetricsRecorder, Middleware
from tidegate.events.model.correlation import CorrelationMiddleware, correlation_id
from tidegate.events.model.declaration import Declaration, RawEvent, event
from tidegate.events.model.envelope import Envelope
from tidegate.events.publish.publisher import SendResult

if TYPE_CHECKING:
    from tidegate.events.bus import EventBus
    from tidegate.events.consume.handler_subscription import HandlerSubscription
    from tidegate.events.consume.handlers import Handler
    from tidegate.events.dlq_admin import DeadLetter, DeadLetterQueue
    from tidegate.events.inspector import Inspector, StreamInspector
    from tidegate.events.sql import outbox_metadata as outbox_metadata

__all__ = [
    "BackgroundQueueFull",
    "BusAlreadyStarted",
    "BusNotStarted",
    "BusStopped",
    "CorrelationMiddleware",
    "DatabaseUnavailable",
    "DeadLetter",
    "DeadLetterQueue",
    "Declaration",
    "DelayUnsupported",
    "Delivery",
    "Envelope",
    "ErrorSink",
    "EventBus",
    "EventBusError",
    "GroupRequired",
    "Handler",
    "HandlerCrashed",
    "HandlerSubscription",
    "InboxInProgress",
    "InboxLockLost",
    "InboxRetentionTooShort",
    "Inspector",
    "InvalidConfig",
    "InvalidEventClass",
    "InvalidEventType",
    "MetricsRecorder",
    "Middleware",
    "NoRouteMatched",
    "PayloadTooLarge",
    "Permanent",
    "QueueFull",
    "RawEvent",
    "Retry",
    "Route",
    "SchemaMismatch",
    "SendResult",
    "ShutdownTimeout",
    "StreamInspector",
    "SubscribeUnsupported",
    "TransportNotFound",
    "TransportUnavailable",
    "TxBackgroundConflict",
    "TxRequired",
    "UnknownPayload",
    "correlation_id",
    "event",
]

# Imported on first use. A process that only writes to the outbox needs no bus, and the bus needs no
# SQLAlchemy.
_MODULES: Final = {
    "DeadLetter": "tidegate.events.dlq_admin",
    "DeadLetterQueue": "tidegate.events.dlq_admin",
    "EventBus": "tidegate.events.bus",
    "Handler": "tidegate.events.consume.handlers",
    "HandlerSubscription": "tidegate.events.consume.handler_subscription",
    "Inspector": "tidegate.events.inspector",
    "StreamInspector": "tidegate.events.inspector",
    "outbox_metadata": "tidegate.events.sql",
}

if not TYPE_CHECKING:
    __getattr__ = build_lazy_getattr(__name__, _MODULES)
