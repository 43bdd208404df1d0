"""At-least-once delivery between processes through Redis Streams."""

import tidegate.backends.redis.client  # noqa: F401 - names the extra if redis-py is missing
from tidegate.events.transports.redis_stream.transport import RedisStreamTransport

__all__ = ["RedisStreamTransport"]
