"""Beside a durable transport, an event without a route is handled here, or refused."""

from dataclasses import dataclass
from functools import partial, wraps

import pytest

from tests.events.bus_doubles import Recorded, Stored
from tidegate import EventBus, event
from tidegate.config import EventsConfig
from tidegate.errors import InvalidConfig, NoRouteMatched
from tidegate.events import Envelope, RawEvent, Route
from tidegate.testing import RecordingBus


def make_bus(**settings):
    return EventBus(
        transports=[Stored(durable=True)],
        routes=[Route("order.*", ["stored"])],
        config=EventsConfig(**settings),
    )


@pytest.mark.parametrize("pattern", [None, "*", "cache.*"])
async def test_an_event_that_nobody_here_asks_for_is_refused(pattern):
    bus = make_bus()
    if pattern:
        Recorded(bus, pattern)
    async with bus:
        with pytest.raises(NoRouteMatched, match=r"user\.created.*default_transport"):
            await bus.publish(RawEvent("user.created"))
        await bus.publish(RawEvent("order.paid"))


@pytest.mark.parametrize(
    ("pattern", "options"), [("cache.stale", {}), ("cache.*", {}), ("*", {"transport": "memory"})]
)
async def test_a_local_handler_gets_an_event_without_a_route(pattern, options):
    bus = make_bus()
    seen = Recorded(bus, pattern, **options)
    async with bus:
        await bus.publish(RawEvent("cache.stale", 1))
    assert seen == [1]


def test_a_group_needs_a_route():
    bus = make_bus()
    with pytest.raises(NoRouteMatched, match="group 'mail'"):
        Recorded(bus, "user.*", group="mail")
    Recorded(bus, "*", group="audit")
    Recorded(bus, "user.*", group="local", transport="memory")


@pytest.mark.parametrize("create", [EventBus, lambda: make_bus(default_transport="memory")])
async def test_memory_is_the_default_if_chosen_or_alone(create):
    bus = create()
    seen = Recorded(bus, "cache.*", group="mail")
    async with bus:
        await bus.publish(RawEvent("cache.stale", 1))
        await bus.publish(RawEvent("page.viewed"))
    assert seen == [1]


async def test_a_recording_bus_refuses_what_its_configuration_would():
    events = {
        "redis": {"url": "redis://unused.invalid"},
        "transports": {"redis_stream": {"enabled": True}},
        "routing": [{"pattern": "order.*", "transports": ["redis_stream"]}],
    }
    bus = RecordingBus.from_config({"events": events})
    Recorded(bus, "cache.stale")
    async with bus:
        await bus.publish(RawEvent("cache.stale"))
        with pytest.raises(NoRouteMatched):
            await bus.publish(RawEvent("user.created"))


@event("booking.cancelled")
@dataclass
class Cancelled:
    number: int


@event("trip.changed")
@dataclass
class TripChanged:
    number: int


@event("trip.delayed")
@dataclass
class TripDelayed(TripChanged):
    pass


def annotate(hint):
    def handle(event): ...

    handle.__annotations__ = {"event": hint}
    return handle


@pytest.mark.parametrize("hint", [Cancelled, Envelope[Cancelled], Cancelled | None])
def test_a_pattern_that_cannot_match_the_annotation_is_refused(hint):
    bus = EventBus()
    with pytest.raises(InvalidConfig, match=r"takes booking\.cancelled, which 'booking\.canceled'"):
        bus.subscribe("booking.canceled", annotate(hint))
    for pattern in "booking.cancelled", "booking.*", "tidegate-dlq.booking.*":
        bus.subscribe(pattern, annotate(hint))


@pytest.mark.parametrize("hint", [Cancelled | dict, list[Cancelled], TripChanged])
def test_an_annotation_that_allows_other_events_is_accepted(hint):
    assert EventBus().subscribe("trip.delayed", annotate(hint)).active


def test_an_annotation_that_does_not_describe_the_event_is_accepted():
    @event("seat.freed")
    @event("seat.released")
    @dataclass
    class Freed:
        number: int

    def compare(first: Cancelled, second): ...

    def remember(second, last: Cancelled | None = None): ...

    adapter = wraps(annotate(Cancelled))(lambda event: None)
    for handler in partial(compare, Cancelled(1)), remember, adapter, annotate(Freed):
        assert EventBus().subscribe("seat.released", handler).active
