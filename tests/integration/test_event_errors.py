"""Each event bus error that needs no durable transport: its trigger and its attributes."""

import asyncio
from datetime import UTC, datetime

import pytest

from tests.support.servers import eventually
from tidegate import errors
from tidegate.events import EventBus, Permanent, RawEvent, Route, event
from tidegate.events.transports import Capabilities, MemoryTransport

PAID = RawEvent("order.paid", {"total": 3})

DURABLE = {"InboxInProgress", "InboxLockLost", "InboxRetentionTooShort"}
DURABLE |= {"DatabaseUnavailable", "SchemaMismatch", "TransportUnavailable"}
"""Errors that need a database or a server; tests/events covers them."""


class Other(MemoryTransport):
    """A transport with configurable capabilities, which rejects every event."""

    def __init__(self, **promises):
        super().__init__(name="other")
        self._promises = Capabilities(**promises)

    @property
    def capabilities(self):
        return self._promises

    async def publish(self, frames):
        raise ConnectionError


def through_other(**promises):
    return EventBus(transports=[Other(**promises)], routes=[Route("order.*", ["other"])])


async def publish(sent=PAID, **options):
    async with EventBus() as bus:
        await bus.publish(sent, **options)


async def start_twice():
    async with EventBus() as bus:
        await bus.start()


async def publish_after_stop():
    async with EventBus() as bus:
        pass
    await bus.publish(PAID)


async def fill_a_queue():
    gate = asyncio.Event()
    bus = EventBus.from_config({"events": {"transports": {"memory": {"queue_size": 1}}}})
    bus.subscribe("order.*", gate.wait)
    async with bus:
        try:
            for _ in range(3):
                await bus.publish(PAID)
        finally:
            gate.set()


async def told(handler=None, **settings):
    """Raise the first error that the error sink receives."""
    found = []
    bus = EventBus.from_config(
        {"events": settings},
        error_sink=lambda error, _: found.append(error),
        transports=[Other()],
    )
    if handler is not None:
        bus.subscribe("order.*", handler)
    async with bus:
        for _ in range(3):
            await bus.publish(PAID, background=True)
        await eventually(lambda: len(found) == 3)
    raise next(
        (error for error in found if isinstance(error, errors.BackgroundQueueFull)), found[0]
    )


def fail():
    raise KeyError("no")


async def stop_too_early():
    bus = EventBus(error_sink=lambda *_: None)
    bus.subscribe("order.*", asyncio.Event().wait)
    await bus.start()
    await bus.publish(PAID)
    await bus.stop(0.01)


async def declare(event_type="order.paid", cls=dict):
    event(event_type)(cls)


async def configure(**settings):
    EventBus.from_config({"events": settings})


async def subscribe(bus, **options):
    bus.subscribe("order.paid", fail, **options)


TYPE = {"event_type": "order.paid"}
CASES = {
    "BusNotStarted": (lambda: EventBus().publish(PAID), {}),
    "BusAlreadyStarted": (start_twice, {}),
    "BusStopped": (publish_after_stop, {}),
    "TxRequired": (lambda: publish(tx=None), TYPE),
    "TxBackgroundConflict": (lambda: publish(tx=object(), background=True), {}),
    "TransportNotFound": (
        lambda: configure(default_transport="kafka"),
        {"name": "kafka", "known": ("memory",)},
    ),
    "BackgroundQueueFull": (
        lambda: told(default_transport="other", async_queue_size=1, async_workers=1),
        {"limit": 1},
    ),
    "QueueFull": (fill_a_queue, {"transport": "memory", "limit": 1}),
    "HandlerCrashed": (lambda: told(fail), {**TYPE, "problem": "KeyError: 'no'"}),
    "ShutdownTimeout": (
        stop_too_early,
        {"timeout": 0.01, "handlers": ("asyncio.locks.Event.wait",)},
    ),
    "NoRouteMatched": (lambda: subscribe(through_other(publish_only=True)), TYPE),
    "UnknownPayload": (lambda: publish(RawEvent("order.paid", object())), TYPE),
    "PayloadTooLarge": (
        lambda: publish(RawEvent("order.paid", "x" * 1024 * 1024)),
        {"size": 1024 * 1024 + 2, "limit": 1024 * 1024},
    ),
    "InvalidEventType": (lambda: declare("order paid"), {"event_type": "order paid"}),
    "InvalidEventClass": (declare, {"name": "dict"}),
    "InvalidConfig": (lambda: configure(routing=[{"pattern": "a[", "transports": ["memory"]}]), {}),
    "GroupRequired": (
        lambda: subscribe(through_other(at_least_once=True)),
        {**TYPE, "transport": "other"},
    ),
    "SubscribeUnsupported": (
        lambda: subscribe(through_other(publish_only=True), transport="other"),
        {"transport": "other"},
    ),
    "DelayUnsupported": (lambda: publish(deliver_at=datetime.now(UTC)), TYPE),
}


@pytest.mark.parametrize("name", CASES)
async def test_each_error_is_raised_with_its_attributes(name):
    provoke, facts = CASES[name]
    with pytest.raises(errors.EventBusError) as caught:
        await provoke()
    assert type(caught.value).__name__ == name
    assert {fact: getattr(caught.value, fact) for fact in facts} == facts


def test_every_bus_error_has_a_case():
    names = {kind.__name__ for kind in errors.EventBusError.__subclasses__()}
    assert names == CASES.keys() | DURABLE | {Permanent.__name__}
