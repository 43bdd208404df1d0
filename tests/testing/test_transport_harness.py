"""The harness that transport checks use."""

import pytest

from tidegate.events.transports import Capabilities, MemoryTransport
from tidegate.testing.report import CheckSkipped
from tidegate.testing.transport_harness import TransportHarness


def bench(**capabilities):
    return TransportHarness(MemoryTransport, Capabilities(**capabilities), 0.05)


async def test_a_reader_records_each_event_once_and_each_attempt():
    subject = bench()
    async with subject.started() as transport:
        reader = await subject.subscribe(transport, "a")
        reader.failures = {b"1": 1}
        frame = subject.frame("a", 1)
        await subject.publish(transport, frame, frame, subject.frame("a", 2))
        assert await reader.got(2) == [1, 2]
        await reader.until(lambda: len(reader.attempts) == 4, "4 calls")


async def test_timeout_shows_received_events():
    subject = bench()
    async with subject.started() as transport:
        reader = await subject.subscribe(transport, "a")
        await subject.publish(transport, subject.frame("a", 1))
        with pytest.raises(TimeoutError, match=r"2 events; received \[1\]"):
            await reader.got(2)


async def test_publish_only_transport_skips_subscribe():
    with pytest.raises(CheckSkipped):
        await bench(publish_only=True).subscribe(MemoryTransport(), "a")


def test_event_types_are_unique():
    subject = bench()
    assert subject.new_type() != subject.new_type()
