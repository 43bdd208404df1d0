"""Attaching subscriptions to their transports."""

import asyncio

import pytest

from tests.events.support import Undone, UserCreated, frame
from tidegate.config import EventsConfig
from tidegate.errors import BusStopped
from tidegate.events.consume.handler_subscription import HandlerSubscription
from tidegate.events.consume.pipelines import Pipelines
from tidegate.events.consume.subscriptions import Attachments
from tidegate.events.consume.threads import DaemonThreads
from tidegate.events.publish.router import Router
from tidegate.events.transports import Capabilities


class Transport:
    """Delivers during the call of subscribe, as a durable transport may."""

    capabilities = Capabilities(durable=True)

    def __init__(self):
        self.specs, self.left, self.error = [], 0, None
        self.deliveries = []

    async def subscribe(self, spec, deliver):
        if self.error is not None:
            raise self.error
        self.specs.append(spec)
        waiting = deliver(frame({"user_id": "7"}), 1)
        self.deliveries.append(asyncio.create_task(waiting))
        return self

    async def unsubscribe(self):
        self.left += 1


def attachments(transport):
    transports = {"stored": transport}
    router = Router([], "stored", {"stored": transport.capabilities})
    pipelines = Pipelines(EventsConfig(), transports, [], DaemonThreads(), None)
    return Attachments(transports, router, pipelines, Undone())


def subscribed(subject, handler, **options):
    options = {"group": "g", "concurrency": 2, "retry": None, "forget": subject.forget, **options}
    subscription = HandlerSubscription(UserCreated, handler, **options)
    subject.add(subscription)
    return subscription


async def test_delivery_waits_for_bus_start():
    transport, seen = Transport(), []

    async def handler(evt):
        seen.append(evt)

    subject = attachments(transport)
    subscribed(subject, handler)
    await subject.start()
    await asyncio.sleep(0)
    assert not seen
    subject.open()
    await asyncio.gather(*transport.deliveries)
    assert seen == [UserCreated("7")]
    (spec,) = transport.specs
    assert (spec.pattern, spec.group, spec.concurrency) == ("user.created", "g", 2)


async def test_failed_attach_detaches_the_others():
    transport = Transport()
    subject = attachments(transport)

    async def handler():
        transport.error = ConnectionError()

    subscribed(subject, handler)
    transport_subscribe = transport.subscribe

    async def subscribe(spec, deliver):
        attached = await transport_subscribe(spec, deliver)
        transport.error = ConnectionError()
        return attached

    transport.subscribe = subscribe
    subscribed(subject, handler)
    with pytest.raises(ConnectionError):
        await subject.start()
    assert transport.left == 1
    for delivery in transport.deliveries:
        delivery.cancel()


async def test_nothing_is_attached_once_it_is_cancelled():
    transport = Transport()
    subject = attachments(transport)
    late = [subscribed(subject, lambda: None) for _ in range(2)]
    subject.attach_soon(late[0])
    assert subject.pending
    subject.cancel()
    subject.attach_soon(late[1])
    for subscription in late:
        with pytest.raises(BusStopped):
            await asyncio.wait_for(subscription.ready(), 10)
    assert not subject.pending
    assert not transport.specs
