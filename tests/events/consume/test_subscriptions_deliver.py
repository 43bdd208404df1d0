"""Delivering a frame to a handler through the middlewares."""

import functools

from tests.events.support import UserCreated, frame
from tidegate import EventBus
from tidegate.events import Envelope, Middleware, correlation_id
from tidegate.events.consume.handler_subscription import HandlerSubscription
from tidegate.events.consume.pipelines import deliver_to
from tidegate.events.consume.threads import DaemonThreads


def deliver(handler, *middlewares):
    subscription = HandlerSubscription(
        UserCreated, handler, group="g", concurrency=1, retry=None, forget=lambda _: None
    )
    return deliver_to(subscription, "memory", middlewares, DaemonThreads())


async def test_middlewares_and_handler_see_the_same_delivery_and_its_correlation_id():
    seen = []

    class Notes(Middleware):
        async def around_handle(self, delivery, handle):
            seen.append(delivery)
            await handle(delivery)

    async def handler(evt, envelope: Envelope):
        seen.append((evt, envelope, correlation_id.get()))

    came = frame({"user_id": "7"}, correlation_id="r1", headers={"a": "b"})
    await deliver(handler, Notes())(came, 3)
    delivery, (evt, envelope, correlation) = seen
    assert evt == UserCreated("7")
    assert envelope is delivery.envelope
    assert (delivery.group, delivery.transport, delivery.attempt) == ("g", "memory", 3)
    assert correlation == "r1"
    assert correlation_id.get() == ""
    assert envelope.headers == came.envelope.headers
    assert envelope.headers is not came.envelope.headers


async def test_attempt_defaults_to_one():
    class Notes(Middleware):
        async def around_handle(self, delivery, handle):
            seen.append(delivery.attempt)

    seen = []
    await deliver(lambda: None, Notes())(frame({"user_id": "7"}))
    assert seen == [1]


async def test_a_handler_gets_json_only_if_its_annotation_asks_for_it():
    bus = EventBus()
    seen = {}

    @bus.on("user.*")
    async def plain(user: dict[str, str]):
        seen["plain"] = user

    @bus.on("user.*")
    async def with_a_default(user, note: str = "", **extra: str):
        seen["with a default"] = user

    async def convert(name: str):
        seen["converted"] = name

    @bus.on("user.*")
    @functools.wraps(convert)
    async def converted(user):
        await convert(user.user_id)

    async with bus:
        await bus.publish(UserCreated("7"))
    assert seen["plain"]["user_id"] == "7"
    assert (seen["with a default"], seen["converted"]) == (UserCreated("7"), "7")
