"""Brokers store channel history and deliver events between nodes."""

from tidegate.gateway.brokers.base import (
    Broker,
    BrokerCapabilities,
    BrokerSink,
    ChangeLog,
    Head,
    HistoryPage,
    HistoryPolicy,
    Publication,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
)

__all__ = [
    "Broker",
    "BrokerCapabilities",
    "BrokerSink",
    "ChangeLog",
    "Head",
    "HistoryPage",
    "HistoryPolicy",
    "Publication",
    "PublishError",
    "PublishRequest",
    "PublishResult",
    "Snapshot",
]
