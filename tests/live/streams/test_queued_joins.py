"""`Live` on a node whose queue of joins is full."""

import httpx

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, poll, receive, serve
from tidegate.gateway.http.payloads import channel_cursor
from tidegate.gateway.node import joins


@on_sqlite
def test_query_watchers_and_polls_do_not_queue(engine, monkeypatch):
    with serve(engine) as site, read_stream(f"{site.url}/1") as first:
        assert receive(first) == 0
        monkeypatch.setattr(joins, "MAX_JOINS", 0)
        with read_stream(f"{site.url}/2") as second:
            assert receive(second) == 0
            site.change(1, key=2)
            assert receive(second) == 1
            results, _ = poll(f"{site.url}/2")
            assert results == [1]


@on_sqlite
def test_queued_stream_sends_nothing_before_its_authorization_is_checked(engine, monkeypatch):
    monkeypatch.setattr(joins, "MAX_JOINS", 0)
    monkeypatch.setattr("tidegate.live.streams.source._OPEN_SECONDS", 0.1)
    with serve(engine) as site:
        needs_read = {"Last-Event-ID": channel_cursor("user:ada", "another epoch", "")}
        refusal = httpx.get(f"{site.url}/1", headers=needs_read, timeout=TIMEOUT)
        assert refusal.json()["code"] == "broker_unavailable"
        assert site.gateway.node.statistics().streams == 0
