"""Buses on a durable transport. A backend holds everything that is specific to one transport."""

import asyncio
import inspect
import time
from dataclasses import dataclass
from datetime import UTC, datetime

from tidegate import EventBus
from tidegate.events import Envelope, RawEvent, Retry
from tidegate.events.model.identity import identify

FAST = Retry(attempts=3, base=0.01)


@dataclass
class RedisBackend:
    server: object
    name = "redis_stream"

    def config(self, events=None, **settings):
        events = events or {}
        transport = {"enabled": True, "setup_timeout": 30, **settings}
        return {
            "events": {
                "publish_timeout": 30,
                "default_transport": self.name,
                "redis": {"url": self.server.url},
                **events,
                "transports": {self.name: transport, **events.get("transports", {})},
            }
        }

    def add_raw(self, data):
        self.server.command("XADD", "tidegate:events:item", "*", "frame", data)

    def delete_group(self, group):
        for stream in self.server.command("SMEMBERS", "tidegate:events::streams"):
            self.server.command("XGROUP", "DESTROY", stream, group)


@dataclass
class NatsBackend:
    server: object
    name = "jetstream"

    def config(self, events=None, *, partitions=None, claim_interval=None, **settings):
        """Like `RedisBackend.config`, ignoring the settings that only Redis has."""
        events = events or {}
        transport = {"enabled": True, **settings}
        return {
            "events": {
                "publish_timeout": 30,
                "default_transport": self.name,
                "nats": {"url": self.server.url},
                **events,
                "transports": {self.name: transport, **events.get("transports", {})},
            }
        }

    def add_raw(self, data):
        self.server.request("tidegate.events._.item", data)

    def delete_group(self, group):
        for name in self.server.api("CONSUMER.NAMES.tidegate_events")["consumers"]:
            if name.startswith(f"{group}_"):
                self.server.api(f"CONSUMER.DELETE.tidegate_events.{name}")


def make_bus(backend, events=None, session_factory=None, **settings):
    return EventBus.from_config(backend.config(events, **settings), session_factory=session_factory)


def behind_outbox(backend, url, **outbox):
    return {
        "database": {"url": url},
        "routing": [{"pattern": "*", "transports": ["outbox", backend.name]}],
        "transports": {"outbox": {"enabled": True, **outbox}},
    }


def item(data):
    return RawEvent("item", data)


def identity(event_id):
    """Return what the inbox stores for an `item` with this id."""
    now = datetime.now(UTC)
    return identify(
        Envelope(id=event_id, type="item", occurred_at=now, published_at=now, payload=None)
    )


def record(bus, group="g", pattern="item", **options):
    seen = []

    async def handler(data):
        seen.append(data)

    bus.subscribe(pattern, handler, group=group, **options)
    return seen


async def until(condition, seconds=40):
    deadline, pause = time.monotonic() + seconds, 0.01
    while True:
        result = condition()
        if inspect.isawaitable(result):  # a query, so poll less and less often
            result, pause = await result, min(pause * 1.5, 0.2)
        if result:
            return result
        assert time.monotonic() < deadline, "timed out"
        await asyncio.sleep(pause)


async def groups(bus):
    return [group for info in await bus.stream_inspector.streams() for group in info["groups"]]


async def drained(bus):
    async def is_drained():
        return all(group["pending"] == group["lag"] == 0 for group in await groups(bus))

    await until(is_drained)
