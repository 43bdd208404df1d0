"""Publishes numbered events through relays whose target may lose them."""

from tests.events.outbox.support import live_bus, to_channels, until_history, until_status
from tidegate import Gateway
from tidegate.events.middleware import Middleware
from tidegate.events.transports import LiveTransport


async def send(bus, *numbers):
    await bus.publish_batch(map(to_channels, numbers))
    await until_status(bus, backlog=0)


def count(bus, name):
    return sum(bus.transports["outbox"].readings()[f"outbox_{name}"].values())


CHANNELS = "abcde"


async def deploy(url, broker, number, expected=None):
    """Run a release that sends one event to each channel."""
    gateway = Gateway(broker, drain_seconds=0)
    async with gateway, live_bus(url, LiveTransport(gateway)) as bus:
        await bus.publish_batch([to_channels(number, channel) for channel in CHANNELS])
        await until_status(bus, backlog=0)
        for channel in CHANNELS:
            await until_history(gateway, expected or [number], channel)


class Around(Middleware):
    """Calls a function for every target but the outbox."""

    def __init__(self, function):
        self.function = function

    async def around_send(self, transport, frames, send):
        return await (send(frames) if transport == "outbox" else self.function(frames, send))
