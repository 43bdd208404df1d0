"""Log records of publishes and handler calls."""

import logging

import pytest

from tests.events.middleware.support import DELIVERY
from tests.events.support import frame
from tidegate.errors import QueueFull
from tidegate.events.middleware import Logging


@pytest.fixture
def lines(caplog):
    caplog.set_level(logging.INFO, "tidegate.events")
    return lambda: [(record.levelname, record.getMessage()) for record in caplog.records]


async def test_each_publish_is_logged(lines):
    async def send(frames):
        return [None, QueueFull("memory", 1)]

    frames = [frame("secret"), frame("secret")]
    await Logging().around_send("memory", frames, send)
    first, second = (sent.envelope.id for sent in frames)
    assert lines() == [
        ("INFO", f"published user.created {first} to memory"),
        ("WARNING", f"memory refused user.created {second}: QueueFull('memory', 1)"),
    ]


async def test_transport_failure_is_logged(lines):
    async def send(frames):
        raise ConnectionError("away")

    with pytest.raises(ConnectionError):
        await Logging().around_send("memory", [frame("secret")], send)
    assert lines() == [("WARNING", "memory did not accept 1 events: ConnectionError('away')")]


async def test_each_handler_call_is_logged(lines):
    async def well(_):
        pass

    async def badly(_):
        raise ValueError("no")

    await Logging().around_handle(DELIVERY, well)
    with pytest.raises(ValueError, match="no"):
        await Logging().around_handle(DELIVERY, badly)
    (good, handled), (bad, failed) = lines()
    assert (good, bad) == ("INFO", "WARNING")
    assert handled.startswith(f"h handled user.created {DELIVERY.envelope.id} in ")
    assert failed.startswith(f"h failed on user.created {DELIVERY.envelope.id}, attempt 1, after ")
    assert failed.endswith(" ms: ValueError('no')")
