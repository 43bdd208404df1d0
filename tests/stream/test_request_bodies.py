import asyncio

import pytest
from starlette.requests import ClientDisconnect, Request

from tests.stream.driver import make_scope
from tests.support.servers import eventually
from tidegate.errors import AccessDenied
from tidegate.stream import Drain
from tidegate.stream.requests import (
    RECHECK,
    BodyInterrupted,
    BodyTooLarge,
    BodyTooSlow,
    body_error_response,
    read_body,
)


def request_of(*chunks, length=None, ends=True):
    messages = [{"type": "http.request", "body": c, "more_body": True} for c in chunks]
    if ends:
        messages.append({"type": "http.request", "body": b"", "more_body": False})
    pending = iter(messages)
    read = []

    async def receive():
        message = next(pending, None)
        if message is None:
            await asyncio.Event().wait()
        read.append(message)
        return message

    headers = [] if length is None else [(b"content-length", length)]
    request = Request(make_scope(method="POST", headers=headers), receive)
    request.read = read
    return request


async def test_a_body_up_to_the_limit_is_read_whole():
    assert await read_body(request_of(b"ab", b"cd", length=b"4"), 4) == b"abcd"
    assert await read_body(request_of(), 4) == b""


@pytest.mark.parametrize("length", [b"5", b"99999999999999999999999999"])
async def test_a_declared_length_over_the_limit_is_refused_unread(length):
    request = request_of(b"ab", length=length)
    with pytest.raises(BodyTooLarge):
        await read_body(request, 4)
    assert request.read == []


@pytest.mark.parametrize("length", [None, b"2", b"-1", b"junk", "²".encode()])
async def test_body_limit_ignores_the_declared_length(length):
    request = request_of(b"ab", b"cd", b"e", b"f", length=length)
    with pytest.raises(BodyTooLarge):
        await read_body(request, 4)
    assert len(request.read) == 3


async def test_body_read_times_out():
    with pytest.raises(BodyTooSlow):
        await read_body(request_of(b"ab", ends=False), 4, seconds=0.01)


async def test_disconnect_is_a_distinct_error():
    async def receive():
        return {"type": "http.disconnect"}

    with pytest.raises(ClientDisconnect):
        await read_body(Request(make_scope(method="POST"), receive), 4)


async def test_drain_interrupts_a_pending_body():
    drain = Drain()
    task = asyncio.create_task(read_body(request_of(b"ab", ends=False), 4, seconds=60, drain=drain))
    async with asyncio.timeout(20):
        while not drain.open_streams:  # noqa: ASYNC110 - a turn of the loop each
            await asyncio.sleep(0)
        await drain.drain()
        with pytest.raises(BodyInterrupted):
            await task
    assert drain.open_streams == 0


async def test_a_body_that_ends_during_a_drain_does_not_abort_it():
    drain = Drain(seconds=0.3)

    async def receive():
        await asyncio.wait(reads[:1])
        return {"type": "http.request", "body": b"ab"}

    ending = Request(make_scope(method="POST"), receive)
    reads = [
        asyncio.create_task(read_body(request, 4, seconds=60, drain=drain))
        for request in (request_of(ends=False), ending, request_of(ends=False))
    ]
    await eventually(lambda: drain.open_streams == 3)
    await drain.drain()
    first, _, last = await asyncio.gather(*reads, return_exceptions=True)
    assert isinstance(first, BodyInterrupted)
    assert isinstance(last, BodyInterrupted)


async def test_a_body_read_can_be_interrupted_repeatedly():
    drain = Drain()
    task = asyncio.create_task(read_body(request_of(ends=False), 4, seconds=60, drain=drain))
    await eventually(lambda: drain.open_streams)
    drain.disconnect()
    while not task.done():
        await asyncio.sleep(0)
        if task.cancelling():
            drain.disconnect()
    with pytest.raises(BodyInterrupted):
        await task


async def test_finished_body_is_removed_from_drain():
    drain = Drain()
    assert await read_body(request_of(b"ab"), 4, drain=drain) == b"ab"
    assert drain.open_streams == 0


@pytest.mark.parametrize(
    ("error", "status", "code"),
    [
        (BodyTooLarge(10), 413, b"body_too_large"),
        (BodyInterrupted(), 503, b"draining"),
        (BodyTooSlow(), 408, b"body_too_slow"),
    ],
)
def test_each_failure_maps_to_a_response(error, status, code):
    answer = body_error_response(error, rng=lambda: 0.0)
    assert answer.status_code == status
    assert code in answer.body
    assert answer.headers.get("retry-after") == ("10" if status == 503 else None)


async def test_authorization_is_rechecked_after_body():
    request = request_of(b"ab")
    request.scope[RECHECK] = lambda: request.read.append("asked")
    assert await read_body(request, 4) == b"ab"
    assert request.read[-1] == "asked"


async def test_unauthorized_body_is_not_read():
    def refuse():
        raise AccessDenied(403, "revoked", "gone")

    request = request_of(b"ab")
    request.scope[RECHECK] = refuse
    with pytest.raises(AccessDenied):
        await read_body(request, 4)
