"""The inspector's listing of external streams."""

import pytest

from tidegate.events import EventBus
from tidegate.events.inspector import StreamInspector
from tidegate.events.transports import MemoryTransport

GROUP = {"name": "mail", "consumers": 2, "pending": 1, "lag": None, "last_delivered_id": "5-0"}
INFO = {"stream": "tidegate:events:user.created", "length": 7, "groups": [GROUP]}
BROKEN = {"stream": "tidegate:events:a", "length": 0, "groups": [], "error": "WRONGTYPE"}


class Streams(MemoryTransport):
    """A transport with external streams."""

    def __init__(self, *answers):
        super().__init__(name="streams")
        self._answers = answers

    async def streams(self):
        if not self._answers:
            raise ConnectionError
        return self._answers


async def test_disabled_without_a_stream_transport():
    inspector = EventBus().stream_inspector
    assert not inspector.enabled
    assert await inspector.streams() == []


async def test_streams_are_listed_with_errors():
    inspector = EventBus(transports=[Streams(INFO, BROKEN)]).stream_inspector
    assert inspector.enabled
    assert await inspector.streams() == [INFO, BROKEN]


async def test_transport_error_propagates():
    with pytest.raises(ConnectionError):
        await StreamInspector([Streams()]).streams()
