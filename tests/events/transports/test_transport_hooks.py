"""A custom transport or broker may use the name of an optional hook for something else."""

import ssl
from types import SimpleNamespace

import pytest

from tidegate import EventBus, Gateway
from tidegate.events import RawEvent, Route
from tidegate.events.standalone import collect_readings
from tidegate.events.transports import Capabilities, MemoryTransport
from tidegate.events.transports.base import BusContext
from tidegate.gateway.brokers.memory import MemoryBroker

pytestmark = pytest.mark.anyio

NAMES = "bind", "readings", "dead_letters", "stop_relay", "resolve_channels", "runs_relay"


class Exchange:
    name, capabilities = "exchange", Capabilities(publish_only=True)

    async def start(self): ...

    async def stop(self, _timeout): ...

    async def publish(self, frames):
        return [None] * len(frames)


def fail(self):
    raise AssertionError("This is not a hook.")


def takes_another_context(self, context: ssl.SSLContext):
    fail(self)


async def is_async(self, context):
    fail(self)


def annotated(self, bus: BusContext):
    self.context = bus


def named(self, context):
    self.context = context


@pytest.mark.parametrize("base", [Exchange, MemoryTransport])
@pytest.mark.parametrize(
    "member",
    [
        fail,
        lambda self, address: fail(self),
        lambda self, frame, templates: fail(self),
        lambda self, *args, **options: fail(self),
        takes_another_context,
        is_async,
        property(fail),
        "amqp",
        SimpleNamespace(scan=fail, get=fail),
    ],
)
async def test_unrelated_members_of_a_transport_are_left_alone(base, member):
    transport = type("Custom", (base,), dict.fromkeys(NAMES, member))()
    async with EventBus(transports=[transport], routes=[Route("*", [transport.name])]) as bus:
        await bus.publish(RawEvent("order.paid", 7))
        assert not bus.dlq.enabled
        assert collect_readings(bus) == []


@pytest.mark.parametrize("bind", [annotated, named])
def test_bind_receives_the_context(bind):
    transport = type("Custom", (Exchange,), {"bind": bind})()
    EventBus(transports=[transport])
    assert transport.context.transports["exchange"] is transport


@pytest.mark.parametrize("member", [None, [], lambda self, name: fail(self), is_async])
async def test_an_unrelated_member_of_a_broker_is_left_alone(member):
    async with Gateway(type("Custom", (MemoryBroker,), {"writable": member})()) as gateway:
        assert gateway.node.healthy is True
