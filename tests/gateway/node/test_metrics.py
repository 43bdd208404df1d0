from tests.gateway.support import hub
from tidegate.gateway.node.metrics import GatewayMetrics
from tidegate.metrics import METRICS
from tidegate.stream import Drain


async def test_gateway_reports_every_metric():
    async with hub() as h:
        expected = {name for name in METRICS if not name.startswith(("outbox_", "event"))}
        assert set(GatewayMetrics(h.node, Drain())()) == expected


async def test_collection_scans_each_backlog_once():
    async with hub() as h:
        read = GatewayMetrics(h.node, Drain())
        idle, slow = await h.joined("a"), await h.joined("b")
        slow.take()
        idle.take()
        await h.publish("b", 1, 2, 3)
        seen = read()["backlog_frames"]
        assert (seen.sum, sum(seen.counts)) == (3, 2)
        read()
        assert (seen.sum, sum(seen.counts)) == (6, 4)
        assert read()["backlog_bytes"].sum > 300


async def test_in_process_events_count_as_deliveries():
    async with hub() as h:
        stream = await h.joined("a")
        await h.publish("a", 1, 2)
        assert len(stream.take()) == 3
        assert GatewayMetrics(h.node, Drain())()["deliveries"] == 2
