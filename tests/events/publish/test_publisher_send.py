"""Sending frames to transports."""

import asyncio

import pytest

from tests.events.support import frame
from tidegate.errors import EventBusError
from tidegate.events import Middleware
from tidegate.events.publish.publisher import Senders


class Transport:
    def __init__(self, name, error=None):
        self.name, self.error, self.got = name, error, []

    async def publish(self, frames):
        self.got.append([frame.envelope.payload for frame in frames])
        return [self.error] * len(frames)


class Slotted(Exception):
    __slots__ = ("nothing",)

    def __setattr__(self, name, value):
        raise AttributeError(name)


def senders(*transports):
    return Senders({transport.name: transport for transport in transports}, [], 5)


@pytest.mark.parametrize(
    ("routes", "asked"),
    [
        (["a", "", "ba", "b"], ["b 23", "a 02"]),
        (["ab", "bc", "abc"], ["a 02", "b 012", "c 12"]),
        (["", ""], []),
        (["ab", "ba"], ["a 0", "b 0", "b 1", "a 1"]),  # no order is that of both
    ],
)
async def test_a_batch_calls_each_transport_once_in_route_order(routes, asked):
    class Noted(Transport):
        async def publish(self, frames):
            got = "".join(str(frame.envelope.payload) for frame in frames)
            seen.append(f"{self.name} {got}")
            return [None] * len(frames)

    seen = []
    batch = [(frame(at), list(names)) if names else None for at, names in enumerate(routes)]
    results = await senders(*map(Noted, "abc")).send_all(batch)
    assert seen == asked
    assert ["".join(result.transport for result in several) for several in results] == routes


@pytest.mark.parametrize("answer", [None, [], [None, None], 1, (nothing for nothing in [None])])
async def test_wrong_result_count_names_the_transport(answer):
    class Wrong(Transport):
        async def publish(self, frames):
            return answer

    class Plain(Middleware):
        async def around_send(self, transport, frames, send):
            return await send()

    for middlewares in ([], [Plain()]):
        wrong = Senders({"one": Wrong("one")}, middlewares, 5)
        with pytest.raises(EventBusError, match=r"^transport one returned "):
            await wrong.send(frame(1), ["one"])


async def test_non_exception_result_is_an_error():
    with pytest.raises(EventBusError, match=r"^transport one .* returned True; "):
        await senders(Transport("one", error=True)).send(frame(1), ["one"])


async def test_exception_with_slots_is_raised():
    with pytest.raises(Slotted):
        await senders(Transport("one", Slotted())).send(frame(1), ["one"])


def test_async_transport_needs_an_event_loop():
    class Waits(Transport):
        async def publish_tx(self, tx, frames):
            await asyncio.sleep(0)

    with pytest.raises(RuntimeError, match=r"needs an event loop to publish user\.created"):
        senders(Waits("one")).send_here(frame(1), ["one"], object())
