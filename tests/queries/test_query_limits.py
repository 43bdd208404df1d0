"""Live queries release their results when their viewers leave."""

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, receive, serve
from tests.support.servers import wait_until


@on_sqlite
def test_a_result_without_viewers_no_longer_counts_toward_max_total_bytes(engine):
    result = "x" * 10_000
    with serve(engine, lambda key: result, queries={"max_total_bytes": 100_000}) as site:
        for key in range(12):
            with read_stream(f"{site.url}/{key}") as frames:
                assert receive(frames) == result
            wait_until(lambda: not site.gateway.node.statistics().streams, TIMEOUT)
