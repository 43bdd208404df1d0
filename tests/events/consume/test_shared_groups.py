"""Handlers of one group that would lose calls to each other. No bus here is started."""

import re
from contextlib import nullcontext
from unittest.mock import patch

import pytest

from tidegate import EventBus
from tidegate.errors import InvalidConfig

pytestmark = pytest.mark.slow  # for the drivers that the transports import


async def bill(number, tx=None): ...


async def ship(number, tx=None): ...


def make_bus(*transports, inbox="lease"):
    events = {
        "database": {"url": "sqlite:///unused.db"},
        "redis": {"url": "redis://unused.invalid"},
        "nats": {"url": "nats://unused.invalid"},
        "inbox": {"mode": inbox},
        "transports": {name: {"enabled": True} for name in transports if name != "memory"},
        "routing": [{"pattern": "order.*", "transports": list(transports)}],
    }
    return EventBus.from_config({"events": events})


@pytest.mark.parametrize(
    ("transports", "inbox", "pattern", "options", "is_refused"),
    [
        ("memory", "lease", "order.paid", {}, False),
        ("outbox memory", "lease", "order.paid", {}, False),
        ("outbox memory", "transactional", "order.paid", {"group": "other"}, False),
        ("outbox memory", "transactional", "order.sent", {}, False),
        ("outbox memory", "transactional", "tidegate-dlq.*", {}, False),
        ("outbox memory", "transactional", "order.paid", {}, True),
        ("outbox memory", "transactional", "*.paid", {}, True),
        ("redis_stream", "lease", "order.paid", {"group": "other"}, False),
        ("redis_stream", "off", "order.*", {}, True),
        ("redis_stream memory", "lease", "order.paid", {"transport": "memory"}, False),
        ("redis_stream memory", "transactional", "order.paid", {"transport": "memory"}, True),
        ("jetstream", "off", "order.*", {}, False),  # each pattern has its own consumer
        ("jetstream", "off", "order.paid", {}, True),
        ("jetstream", "lease", "order.*", {}, True),
    ],
)
def test_only_lost_calls_are_refused(transports, inbox, pattern, options, is_refused):
    bus = make_bus(*transports.split(), inbox=inbox)
    bus.subscribe("order.paid", bill, group="shop")
    expected = f"Handlers {__name__}.bill and {__name__}.ship share the group 'shop'"
    for _ in range(2):
        with pytest.raises(InvalidConfig, match=expected) if is_refused else nullcontext():
            bus.subscribe(pattern, ship, **{"group": "shop", **options})
    assert len(bus.subscriptions) == (1 if is_refused else 3)


def test_events_that_take_another_route_can_share_a_group():
    bus = make_bus("redis_stream")
    bus.subscribe("*.created", bill, group="shop")
    # In memory, which delivers to both.
    assert bus.subscribe("user.created", ship, group="shop", transport="memory").active


async def test_a_replaced_handler_can_keep_its_group():
    bus = make_bus("redis_stream")
    await bus.subscribe("order.paid", bill, group="shop").unsubscribe()
    assert bus.subscribe("order.paid", ship, group="shop").active


@pytest.mark.parametrize("group", ["shop", None])
def test_deduplicating_handlers_cannot_share_their_ids(caplog, group):
    bus = make_bus("outbox", "memory")
    bus.subscribe("order.paid", lambda: None, group=group, deduplicate=True)
    bus.subscribe("order.paid", lambda: None, group=group)
    bus.subscribe("order.paid", lambda: None, group="other", deduplicate=True)
    bus.subscribe("order.sent", lambda: None, group=group, deduplicate=True)
    with pytest.raises(InvalidConfig, match="its own group"):
        bus.subscribe("*.paid", lambda: None, group=group, deduplicate=True)
    assert (len(bus.subscriptions), caplog.messages) == (4, [])


@pytest.mark.parametrize("order", [1, -1])
def test_a_deduplicating_handler_cannot_share_the_ids_of_one_with_tx(order):
    bus = make_bus("outbox", "memory", inbox="transactional")
    first, second = [{"handler": bill}, {"handler": lambda: None, "deduplicate": True}][::order]
    bus.subscribe("order.paid", group="shop", **first)
    with pytest.raises(InvalidConfig, match="its own group"):
        bus.subscribe("order.paid", group="shop", **second)


@pytest.mark.parametrize("suffix", ["paid", "*"])
def test_a_large_group_does_not_compile_patterns_for_each_pair(suffix):
    bus = EventBus()
    with patch("re.compile", wraps=re.compile) as compile_expression:
        for number in range(40):
            bus.subscribe(f"shop{number}.{suffix}", lambda event: None, group="shop")
    assert compile_expression.call_count < 400  # there are 780 pairs
