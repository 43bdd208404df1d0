"""A bus with durable handlers."""

import asyncio

from tidegate import EventBus
from tidegate.events import Retry

ONCE = Retry(attempts=1)


def make_bus(url, pattern="item", *, retry=ONCE, middlewares=(), **outbox):
    errors = []
    events = {
        "database": {"url": url},
        "publish_timeout": 30,
        "inbox": {"mode": "transactional"},
        "transports": {"outbox": {"enabled": True, **outbox}},
        "routing": [{"pattern": pattern, "transports": ["outbox", "memory"]}],
    }
    bus = EventBus.from_config(
        {"events": events},
        retry=retry,
        middlewares=middlewares,
        error_sink=lambda e, _: errors.append(e),
    )
    bus.admin, bus.errors = bus.transports["outbox"].admin, errors
    return bus


def record(bus, function="handler", pattern="item", *, fail=(), hang=(), **options):
    seen = []

    async def handler(data):
        seen.append(data)
        if data in fail:
            raise OSError("failed\0")
        if data in hang:
            await asyncio.Event().wait()

    handler.__qualname__ = function
    bus.subscribe(pattern, handler, **options)
    return seen
