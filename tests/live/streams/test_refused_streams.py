"""A stream that is refused after it has subscribed leaves nothing behind."""

import httpx

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, receive, serve
from tidegate import Namespace


@on_sqlite
def test_a_refused_viewer_of_a_query_is_unsubscribed(engine):
    with (
        serve(engine, namespaces=[Namespace(name="list", max_subscribers=1)]) as site,
        read_stream(f"{site.url}/1") as frames,
    ):
        assert receive(frames) == 0
        streams = site.gateway.node.statistics().streams
        refusal = httpx.get(f"{site.url}/1", timeout=TIMEOUT)
        assert refusal.json()["code"] == "subscriber_limit"
        assert site.gateway.node.statistics().streams == streams
