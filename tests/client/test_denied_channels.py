"""A stream that opens without some of its channels raises, unless the caller accepts that."""

import asyncio

import pytest

from tests.client.support import frame, in_turn, opened, published, scripted
from tidegate.client import ChannelView, connect, connect_sync
from tidegate.errors import ChannelsDenied

NO_DELAY = {"retry": 0.0, "random": lambda: 0.0}
DENIED = {"b": "access_denied", "c": "unknown_namespace"}


@pytest.fixture(params=["async", "sync"])
def read(request):
    """Return a function that reads a whole stream. It returns the events, error and stream."""

    async def read_async(url, **options):
        events = []
        async with connect(url, **NO_DELAY, **options) as stream:
            try:
                async for event in stream:
                    events.append(event)  # noqa: PERF401 - they must survive the error
            except ChannelsDenied as error:
                return events + [event async for event in stream], error, stream
        return events, None, stream

    def read_sync(url, **options):
        events = []
        with connect_sync(url, **NO_DELAY, **options) as stream:
            try:
                events.extend(stream)
            except ChannelsDenied as error:
                return events + list(stream), error, stream
        return events, None, stream

    if request.param == "async":
        return read_async
    return lambda url, **options: asyncio.to_thread(read_sync, url, **options)


def deny(peer):
    peer.stream(opened("a", position="p01", denied=DENIED), published(2))


def finish(peer):
    peer.answer(204)


@pytest.mark.parametrize("channels", [["a", "b", "c"], None], ids=["named", "chosen by the route"])
async def test_a_denied_channel_ends_the_stream(read, channels):
    with scripted(in_turn(deny, finish)) as server:
        events, error, stream = await read(server.url, channels=channels)
    assert (events, error.denied, stream.end_reason) == ([], DENIED, "refused")


async def test_a_denial_at_a_reconnect_leaves_the_cursor_before_it(read):
    def allow(peer):
        peer.stream(opened("a", "b", "c"), published(1))

    with scripted(in_turn(allow, deny, finish)) as server:
        events, error, stream = await read(server.url, channels=["a", "b", "c"])
    assert [event.id for event in events] == [None, "p01"]
    assert (error.denied, stream.cursor) == (DENIED, events[-1].cursor)


async def test_allow_partial_continues_with_the_other_channels(read):
    with scripted(in_turn(deny, finish)) as server:
        events, error, _ = await read(server.url, channels=["a", "b", "c"], allow_partial=True)
    assert (events[0].data["denied"], events[1].id, error) == (DENIED, "p02", None)


async def test_an_application_event_that_looks_like_a_denial_is_delivered(read):
    def imitate(peer):
        peer.stream(frame(1, "stream_open", {"denied": DENIED}))

    with scripted(in_turn(imitate, finish)) as server:
        events, error, _ = await read(server.url)
    assert ([event.id for event in events], error) == ([1], None)


def test_a_view_raises_instead_of_showing_a_part_of_its_state():
    view = ChannelView(None, lambda state, _: state, merge=lambda state, _: state)
    with scripted(in_turn(deny, finish)) as server, pytest.raises(ChannelsDenied):
        list(view.follow_sync(server.url, channels=["a", "b", "c"]))
