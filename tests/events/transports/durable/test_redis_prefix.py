"""The prefix that separates buses on one Redis database."""

import pytest

from tests.events.transports.durable.support import item, make_bus, record, until
from tidegate.errors import InvalidConfig


def test_a_url_prefix_needs_a_stream_prefix(redis):
    with pytest.raises(InvalidConfig, match=r'stream_prefix.*"staging:events:"'):
        make_bus(redis, {"redis": {"url": redis.server.url + "?prefix=staging:"}})


@pytest.mark.parametrize(
    ("query", "options"),
    [("", {}), ("?prefix=tidegate:", {}), ("?prefix=shop:", {"stream_prefix": "tidegate:events:"})],
)
async def test_the_default_streams_stay_reachable(redis, query, options):
    async with make_bus(redis, {"redis": {"url": redis.server.url + query}}, **options) as bus:
        await bus.publish(item(1))
    assert redis.server.command("XLEN", "tidegate:events:item") == 1


async def test_stream_prefix_separates_buses(redis):
    events = {"redis": {"url": redis.server.url + "?prefix=staging:"}}
    staging = make_bus(redis, events, stream_prefix="staging:events:")
    seen = record(staging)
    async with make_bus(redis) as production, staging:
        await production.publish(item("real"))
        await staging.publish(item("test"))
        await until(lambda: seen)
    assert seen == ["test"]
