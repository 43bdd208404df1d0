"""The Redis broker: Streams for history, sharded pub/sub for delivery between nodes."""

from tidegate.gateway.brokers.redis.broker import RedisBroker

__all__ = ["RedisBroker"]
