"""The bus's routes, through its public API."""

import pytest

from tests.events.bus_doubles import Recorded, Sink, Stored
from tests.events.support import UserCreated
from tidegate.errors import (
    GroupRequired,
    InvalidConfig,
    InvalidEventClass,
    InvalidEventType,
    NoRouteMatched,
    SubscribeUnsupported,
    TransportNotFound,
)
from tidegate.events import (
    Envelope,
    EventBus,
    RawEvent,
    Route,
)


def test_a_route_for_dead_letters_is_logged(caplog):
    EventBus(routes=[Route("tidegate-dlq.a", ["memory"])])
    assert "'tidegate-dlq.a' is never used" in caplog.text


async def test_a_handler_is_attached_to_the_most_durable_transport_only():
    stored = Stored(durable=True, at_least_once=True)
    routes = [Route("user.*", ["memory", "stored"]), Route("*", ["memory"])]
    bus = EventBus(transports=[stored], routes=routes)
    typed, everything = Recorded(bus, group="g"), Recorded(bus, "*", group="all")
    async with bus:
        await bus.publish(UserCreated("7"))
        await bus.publish(RawEvent("order.paid"))
    assert typed == [UserCreated("7")]
    assert sorted(each.type for each in everything.envelopes) == ["order.paid", "user.created"]


async def test_a_handler_may_ask_for_another_transport_of_the_route():
    bus = EventBus(
        transports=[Stored(durable=True), Stored("other"), Stored("outbox", publish_only=True)],
        routes=[Route("user.*", ["memory", "stored", "outbox"])],
    )
    seen = []

    async def handler(envelope: Envelope):
        seen.append(envelope.type)

    bus.subscribe(UserCreated, handler, transport="memory")
    bus.on("user.*", transport="memory")(handler)
    for name, error in (
        ("outbox", SubscribeUnsupported),
        ("other", NoRouteMatched),
        ("nowhere", TransportNotFound),
    ):
        with pytest.raises(error):
            bus.subscribe(UserCreated, handler, transport=name)
    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == ["user.created"] * 2


async def test_a_transport_that_delivers_at_least_once_needs_a_group():
    bus = EventBus(transports=[Stored(at_least_once=True)], routes=[Route("user.*", ["stored"])])
    with pytest.raises(GroupRequired):
        bus.subscribe(UserCreated, lambda: None)


def test_publish_only_transport_cannot_be_subscribed():
    bus = EventBus(transports=[Stored(publish_only=True)], routes=[Route("user.*", ["stored"])])
    with pytest.raises(NoRouteMatched):
        bus.subscribe(UserCreated, lambda: None)
    assert not bus.inspector.has_subscribable_transport("user.created")


async def test_dead_letter_subscriber_receives_the_event():
    bus, seen = EventBus(error_sink=Sink()), []

    @bus.on(UserCreated, group="mail")
    async def handler():
        raise OSError("no")

    @bus.on("tidegate-dlq.user.created")
    async def bury(evt, envelope: Envelope):
        seen.append((evt, envelope.headers["tidegate.error"], envelope.headers["tidegate.group"]))

    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == [(UserCreated("7"), "OSError: no", "mail")]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"concurrency": 0}, ValueError),
        ({"group": ""}, ValueError),
        ({"group": "g" * 129}, ValueError),
        ({"pattern_or_type": "a b"}, InvalidEventType),
        ({"pattern_or_type": "a[*"}, InvalidConfig),
        ({"pattern_or_type": dict}, InvalidEventClass),
        ({"pattern_or_type": UserCreated("7")}, InvalidEventClass),
        ({"pattern_or_type": None}, InvalidEventClass),
        ({"handler": lambda _first, _second: None}, TypeError),
    ],
)
def test_invalid_subscription_arguments_raise(arguments, error):
    with pytest.raises(error):
        EventBus().subscribe(**{"pattern_or_type": "a", "handler": lambda: None, **arguments})
