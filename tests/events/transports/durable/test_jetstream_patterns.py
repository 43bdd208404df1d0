"""A changed pattern on NATS is refused, and the error's remedies work."""

import re

import pytest
from nats import connect

from tests.events.transports.durable.support import drained, make_bus, record, until
from tidegate.errors import InvalidConfig
from tidegate.events import RawEvent

pytestmark = pytest.mark.backends


async def ignore(data):
    pass


async def deploy(nats, pattern, start_id, new):
    """Run a worker until it has handled a new event, and return all that it handled."""
    bus = make_bus(nats, start_id=start_id)
    seen = record(bus, "billing", pattern)
    async with bus:
        await bus.publish(RawEvent("order.paid", new), key="k")
        await until(lambda: new in seen)
    return seen


async def leave_backlog(nats, pattern="order.paid"):
    await deploy(nats, pattern, "$", "handled")
    async with make_bus(nats) as bus:
        await bus.publish(RawEvent("order.paid", "waiting"), key="k")


@pytest.mark.parametrize(
    "handlers",
    [
        [("billing", "order.paid")],
        [("billing", "user.*"), ("audit", "order.*")],
        [("billing", "order.paid"), ("billing", "order.*")],
        [("billing", "order.*"), ("audit", "*"), ("mail", "*"), ("billing", "order.paid")],
    ],
    ids=["restart", "unrelated", "added after", "added before"],
)
async def test_other_handlers_are_accepted(nats, handlers):
    await leave_backlog(nats)
    bus = make_bus(nats)
    for group, pattern in handlers:
        record(bus, group, pattern)
    async with bus:
        pass


async def test_a_pattern_that_already_has_its_consumer_is_accepted(nats):
    bus = make_bus(nats)
    record(bus, "billing", "order.paid")
    record(bus, "billing", "order.*")
    async with bus:
        pass
    assert await deploy(nats, "order.*", "0", "new") == ["new"]


@pytest.mark.parametrize("start_id", ["0", "$"])
@pytest.mark.parametrize(("old", "new"), [("order.paid", "order.*"), ("*", "order.paid")])
async def test_a_changed_pattern_is_refused_until_the_old_consumer_is_removed(
    nats, old, new, start_id
):
    await leave_backlog(nats, old)
    for _ in range(2):  # a refusal must not create the consumer that the next start would find
        with pytest.raises(InvalidConfig, match=re.escape(f"with the pattern '{old}'")) as refusal:
            await deploy(nats, new, start_id, "refused")
    assert await deploy(nats, old, start_id, "last") == ["waiting", "last"]

    stream, consumer = re.search(r"`nats consumer rm (\S+) (\S+)`", str(refusal.value)).groups()
    assert nats.server.api(f"CONSUMER.DELETE.{stream}.{consumer}")["success"]
    assert await deploy(nats, new, "$", "new") == ["new"]


async def test_further_types_can_be_added_beside_the_old_pattern(nats):
    await leave_backlog(nats)
    bus = make_bus(nats)
    seen = [record(bus, "billing", pattern) for pattern in ("order.refunded", "order.paid")]
    async with bus:
        await bus.publish(RawEvent("order.refunded", "refund"))
        await drained(bus)
    assert seen == [["refund"], ["waiting"]]


@pytest.mark.parametrize(
    ("group", "pattern", "expected"),
    [("billing", "order.refunded", ["since"]), ("billing", "order.*", []), ("new", "order.*", [])],
)
async def test_an_added_type_starts_where_its_group_did(nats, group, pattern, expected):
    async with make_bus(nats) as publisher:
        await publisher.publish(RawEvent("order.refunded", "before"))
        await leave_backlog(nats)
        await publisher.publish(RawEvent("order.refunded", "since"))
    bus = make_bus(nats, start_id="$")
    record(bus, "billing", "order.paid")
    seen = record(bus, group, pattern)
    async with bus:
        await drained(bus)
    assert seen == expected


async def test_replacing_one_of_several_patterns_repeats_nothing(nats):
    bus = make_bus(nats)
    record(bus, "billing", "user.*")
    async with bus:
        await deploy(nats, "order.paid", "$", "handled")
    with pytest.raises(InvalidConfig) as refusal:
        await deploy(nats, "order.*", "$", "refused")
    for stream, consumer in re.findall(r"`nats consumer rm (\S+) (\S+)`", str(refusal.value)):
        assert nats.server.api(f"CONSUMER.DELETE.{stream}.{consumer}")["success"]
    assert await deploy(nats, "order.*", "$", "new") == ["new"]


async def test_a_pattern_that_changes_on_a_running_bus_is_refused(nats):
    async with make_bus(nats) as bus:
        old = bus.subscribe("order.paid", ignore, group="billing")
        await old.ready()
        await old.unsubscribe()
        with pytest.raises(InvalidConfig, match="would skip or repeat"):
            await bus.subscribe("order.*", ignore, group="billing").ready()
        nats.delete_group("billing")
        await bus.subscribe("order.*", ignore, group="billing").ready()


async def test_a_start_does_not_list_the_consumers_for_each_new_handler(nats):
    bus = make_bus(nats)
    for number in range(40):
        record(bus, "billing", f"user.type{number}")
    async with await connect(nats.server.url) as observer:
        listings = await observer.subscribe("$JS.API.CONSUMER.LIST.>")
        await observer.flush()
        async with bus:
            await observer.flush()
            assert 0 < listings.pending_msgs < 20


async def test_handlers_that_are_added_together_share_a_listing(nats):
    patterns = [f"user.type{number}" for number in range(40)]
    async with await connect(nats.server.url) as observer, make_bus(nats) as bus:
        listings = await observer.subscribe("$JS.API.CONSUMER.LIST.>")
        await observer.flush()
        added = [bus.subscribe(pattern, ignore, group="billing") for pattern in patterns]
        for subscription in added:
            await subscription.ready()
        await observer.flush()
        assert 0 < listings.pending_msgs < 10
