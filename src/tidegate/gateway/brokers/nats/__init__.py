"""The NATS JetStream broker."""

from tidegate.gateway.brokers.nats.broker import NatsBroker

__all__ = ["NatsBroker"]
