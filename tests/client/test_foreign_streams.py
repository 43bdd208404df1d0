"""`plain=True` resumes other servers' streams as EventSource does."""

import httpx
import pytest

from tidegate.client import connect, connect_sync


def serve(*bodies):
    """Return a transport that serves each body once, and the Last-Event-ID of each request."""
    seen, remaining = [], list(bodies)

    def respond(request):
        seen.append(dict(request.headers.raw).get(b"Last-Event-ID", b"").decode())
        if not remaining:
            return httpx.Response(204)
        body = httpx.ByteStream(f"retry: 1\n{remaining.pop(0)}\n\n".encode())
        return httpx.Response(200, headers={"content-type": "text/event-stream"}, stream=body)

    return httpx.MockTransport(respond), seen


OPTIONS = {"url": "http://127.0.0.1/feed", "plain": True, "random": lambda: 0}
IDS = ["urn:uuid:0b1c", '[{"offset": 31}]', "Zoë/日本", "9", "3", "", "a=="]
BODIES = [*(f"id: {event_id}\ndata: x" for event_id in IDS), "data: without an id"]


def test_the_sync_client_sends_back_the_last_id():
    transport, seen = serve(*BODIES)
    with (
        httpx.Client(transport=transport) as client,
        connect_sync(client=client, last_event_id="urn:0", **OPTIONS) as stream,
    ):
        assert len(list(stream)) == len(BODIES)
    assert seen == ["urn:0", *IDS, IDS[-1]]


async def test_the_async_client_sends_back_the_last_id():
    transport, seen = serve(*BODIES)
    async with (
        httpx.AsyncClient(transport=transport) as client,
        connect(client=client, **OPTIONS) as stream,
    ):
        assert len([event async for event in stream]) == len(BODIES)
    assert seen == ["", *IDS, IDS[-1]]


def test_an_id_with_a_line_break_is_rejected():
    with pytest.raises(ValueError, match="cannot be sent in a header"):
        connect(last_event_id="a\r\nb", **OPTIONS)


def test_the_event_size_limit_can_be_raised():
    transport, _ = serve("data: " + "x" * (17 << 20))
    with (
        httpx.Client(transport=transport) as client,
        connect_sync(client=client, max_event_bytes=18 << 20, **OPTIONS) as stream,
    ):
        assert [len(event.data) for event in stream] == [17 << 20]
