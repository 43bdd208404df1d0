"""What a handler of the bus receives."""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone

import msgspec
import pytest
from pydantic import BaseModel

from tests.events.bus_doubles import Recorded
from tests.events.support import UserCreated
from tidegate.events import (
    Envelope,
    EventBus,
    RawEvent,
    event,
)


@event("made.by.pydantic", key="number")
class Model(BaseModel):
    number: int


@event("made.by.dataclass", key="number")
@dataclass
class Data:
    number: int


@event("account.opened")
class OwnView(msgspec.Struct):
    name: str


async def test_handler_receives_instance_and_envelope():
    bus = EventBus.from_config({"events": {"source": "shop"}})
    seen = []

    @bus.on(UserCreated)
    async def project(evt: UserCreated, envelope: Envelope) -> None:
        seen.append((evt, envelope))

    sent = UserCreated("7")
    there = datetime(2026, 1, 2, 3, 4, 5, 678901, timezone(timedelta(hours=2)))
    async with bus:
        (result,) = await bus.publish(sent, headers={"a": "b"}, correlation_id="r1")
        await bus.publish(sent, occurred_at=there)
    assert (result.transport, result.accepted, result.error) == ("memory", True, None)
    (got, envelope), (_, dated) = seen
    assert got == sent
    assert got is not sent
    assert envelope.payload is got
    assert (envelope.type, envelope.source, envelope.key) == ("user.created", "shop", "7")
    assert (envelope.headers, envelope.correlation_id) == ({"a": "b"}, "r1")
    assert envelope.occurred_at == envelope.published_at
    assert dated.occurred_at == there
    assert (dated.occurred_at.tzinfo, dated.published_at.tzinfo) == (UTC, UTC)


@pytest.mark.parametrize(
    ("subscribed", "sent", "expected", "key"),
    [
        (Model, Model(number=7), Model(number=7), "7"),
        (Data, Data(7), Data(7), "7"),
        ("order.paid", RawEvent("order.paid", {"total": 3}), {"total": 3}, None),
        (OwnView, RawEvent("account.opened", {"name": "a", "more": 1}), OwnView("a"), None),
    ],
)
async def test_a_handler_receives_its_class_or_decoded_json(subscribed, sent, expected, key):
    async with EventBus() as bus:
        seen = Recorded(bus, subscribed)
        await bus.publish(sent)
    assert (seen, seen.envelopes[0].key) == ([expected], key)


async def test_handlers_share_no_object():
    bus, seen = EventBus(), []

    async def spoil(evt, envelope: Envelope):
        seen.append((evt.email, dict(envelope.headers)))
        evt.email = "spoilt"
        envelope.headers["spoilt"] = "1"

    bus.subscribe(UserCreated, spoil)
    bus.subscribe("user.*", spoil)
    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen == [("a@example.org", {})] * 2
