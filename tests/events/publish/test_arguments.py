"""Calling the bus like a channel raises an error that names the fix."""

import pytest

from tidegate.events import EventBus


async def test_a_type_and_its_data_are_refused():
    async with EventBus() as bus:
        with pytest.raises(TypeError, match="RawEvent"):
            await bus.publish("order.paid", {"id": 1})
        with pytest.raises(TypeError, match="RawEvent"):
            bus.publish_sync("order.paid", {"id": 1})
