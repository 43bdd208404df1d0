"""The dashboard's overview does not count the dashboard."""

import re

from tests.server.two_ways import request, serving
from tests.support.servers import eventually


async def test_dashboards_are_not_counted_as_streams():
    async with serving() as served:
        reader, dashboard = await served.connect()
        dashboard.write(request("/v1/dashboard/stream"))
        sample = await reader.readuntil(b'"unreachable"')
        assert re.findall(rb'"streams":(\d+)', sample) == [b"0"]
        _, client = await served.connect()
        client.write(request("/v1/stream?channel=a"))
        await eventually(lambda: len(served.gateway.open_streams) == 2)
        assert served.gateway.open_streams.count_clients() == 1
        dashboard.close()
        await eventually(lambda: len(served.gateway.open_streams) == 1)
        assert served.gateway.open_streams.count_clients() == 1
