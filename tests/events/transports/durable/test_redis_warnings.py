"""Warnings about Redis settings that share or skip events, and their remedies."""

import pytest

from tests.events.transports.durable.support import item, make_bus, record, until


@pytest.mark.parametrize(
    ("query", "warns"), [("", False), ("?prefix=tidegate:", False), ("?prefix=staging:", True)]
)
async def test_an_ignored_url_prefix_is_reported(redis, caplog, query, warns):
    async with make_bus(redis, {"redis": {"url": redis.server.url + query}}) as bus:
        await bus.publish(item(1))
    assert redis.server.command("XLEN", "tidegate:events:item") == 1
    assert ("stream_prefix" in caplog.text) == warns


async def test_stream_prefix_separates_buses_and_silences_the_warning(redis, caplog):
    events = {"redis": {"url": redis.server.url + "?prefix=staging:"}}
    staging = make_bus(redis, events, stream_prefix="staging:events:")
    seen = record(staging)
    async with make_bus(redis) as production, staging:
        await production.publish(item("real"))
        await staging.publish(item("test"))
        await until(lambda: seen)
    assert seen == ["test"]
    assert "stream_prefix" not in caplog.text
