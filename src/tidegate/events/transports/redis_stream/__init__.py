"""At-least-once delivery between processes through Redis Streams."""

# ruff: noqa: E402 - `import_module` comes first, because an import statement may be lazy
from importlib import import_module

import_module("tidegate.backends.redis.client")  # names the extra if redis-py is missing

from tidegate.events.transports.redis_stream.transport import RedisStreamTransport

__all__ = ["RedisStreamTransport"]
