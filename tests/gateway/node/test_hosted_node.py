"""What a node adds for `Live` and the Django app: reauthorization and audience sizes."""

import msgspec
import pytest

from tests.gateway.support import Namespace, hub, settled, simulated
from tidegate.gateway.brokers.base import PublishRequest
from tidegate.gateway.publish.reauthorization import REAUTHORIZE

pytestmark = simulated


async def test_a_reauthorizing_event_ends_only_the_streams_of_clients():
    async with hub() as h:
        client = await h.reader("a")
        client.stream.has_client = True
        in_process = await h.reader("a")
        payload = msgspec.json.encode({"data": "removed", "_meta": {REAUTHORIZE: True}})
        await h.broker.publish([PublishRequest(channel="a", type="m", payload=payload)])
        await h.publish("a", "secret")
        await in_process.events("removed", "secret")
        assert client.take().data == ["removed"]
        assert client.stream.ended


@pytest.mark.parametrize("snapshot", [None, "stored"])
async def test_a_gap_ends_a_clients_stream_and_costs_one_resync(snapshot):
    async with hub(Namespace(snapshot=snapshot)) as h:
        h.node.is_hosted = True
        client = await h.reader("a")
        client.stream.has_client = True
        await h.broker.remove_history("a")
        await h.publish("a", 1)
        await client.for_a_second()
        assert client.stream.ended
        assert client.data == []

        resumed = await h.reader("a", cursor=client.cursor)
        await resumed.events(1)
        if snapshot is None:
            assert (client.resyncs, resumed.resyncs) == (["epoch_reset"], [])
        else:  # the resync has to be in the same stream as its snapshot
            assert (client.resyncs, resumed.resyncs) == ([], ["epoch_reset"])


@pytest.mark.parametrize(("raw", "announcements"), [(False, 1), (True, 0)])
async def test_a_large_audience_is_announced_except_in_raw_streams(raw, announcements):
    async with hub() as h:
        h.node.is_hosted = True
        early = await h.reader("a", raw=raw)
        late = [h.stream("a", raw=raw) for _ in range(30)]
        await settled()
        for stream in early.stream, late[-1]:
            assert stream.take_bytes().count(b": audience 32 a\n") == announcements
