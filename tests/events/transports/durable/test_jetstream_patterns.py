"""A changed pattern on NATS causes a warning, and the warning's advice works."""

import pytest
from nats import connect

from tests.events.transports.durable.support import groups, make_bus, record, until
from tidegate.events import RawEvent

pytestmark = pytest.mark.backends


def list_warnings(caplog):
    return [text for text in caplog.messages if "old pattern" in text]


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
        await bus.publish_batch([RawEvent("order.paid", "waiting")] * 2, key="k")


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
async def test_other_handlers_cause_no_warning(nats, caplog, monkeypatch, handlers):
    monkeypatch.setattr("tidegate.events.transports.jetstream.transport._CHECK_INTERVAL", 0)
    await leave_backlog(nats)
    bus = make_bus(nats)
    for group, pattern in handlers:
        record(bus, group, pattern)
    async with bus:
        pass
    assert list_warnings(caplog) == []


async def test_a_change_without_a_backlog_skips_and_repeats_nothing(nats, caplog):
    await deploy(nats, "order.paid", "0", "handled")
    assert await deploy(nats, "order.*", "$", "new") == ["new"]
    assert list_warnings(caplog) == []


@pytest.mark.parametrize(("old", "new"), [("order.paid", "order.*"), ("*", "order.paid")])
async def test_skipped_events_are_reported_and_can_be_recovered(nats, caplog, old, new):
    await leave_backlog(nats, old)
    assert await deploy(nats, new, "$", "new") == ["new"]
    assert await deploy(nats, old, "$", "last") == ["waiting", "waiting", "new", "last"]
    (warning,) = list_warnings(caplog)
    assert "has 2 waiting events" in warning
    assert "skips those events" in warning

    stream, consumer = warning.partition("nats consumer rm ")[2].split()
    assert nats.server.api(f"CONSUMER.DELETE.{stream}.{consumer}")["success"]
    async with make_bus(nats) as bus:
        assert [group["lag"] for group in await groups(bus)] == [1]


async def test_repeated_events_are_reported_while_the_worker_runs(nats, caplog):
    await deploy(nats, "order.paid", "0", "handled")
    bus = make_bus(nats)
    seen = record(bus, "billing", "order.*")
    async with bus:
        await until(lambda: seen == ["handled"] and list_warnings(caplog))
    (warning,) = list_warnings(caplog)
    assert "repeats handled events" in warning


async def test_a_start_does_not_list_the_consumers_for_each_new_handler(nats, caplog):
    await leave_backlog(nats)
    bus = make_bus(nats)
    for number in range(40):
        record(bus, "billing", f"user.type{number}")
    record(bus, "billing", "order.*")
    async with await connect(nats.server.url) as observer:
        listings = await observer.subscribe("$JS.API.CONSUMER.LIST.>")
        await observer.flush()
        async with bus:
            await observer.flush()
            assert 0 < listings.pending_msgs < 20
    assert len(list_warnings(caplog)) == 1


async def test_handlers_that_are_added_together_share_a_listing(nats, caplog):
    await leave_backlog(nats)

    async def ignore(data):
        pass

    patterns = [*(f"user.type{number}" for number in range(40)), "order.*"]
    async with await connect(nats.server.url) as observer, make_bus(nats) as bus:
        listings = await observer.subscribe("$JS.API.CONSUMER.LIST.>")
        await observer.flush()
        added = [bus.subscribe(pattern, ignore, group="billing") for pattern in patterns]
        for subscription in added:
            await subscription.ready()
        await observer.flush()
        assert 0 < listings.pending_msgs < 10
    assert len(list_warnings(caplog)) == 1
