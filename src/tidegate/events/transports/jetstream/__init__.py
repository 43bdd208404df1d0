"""NATS JetStream as a bus transport."""

from tidegate.events.transports.jetstream.transport import JetStreamTransport

__all__ = ["JetStreamTransport"]
