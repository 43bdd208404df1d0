"""The publishers of sessions and channels: which failures are retried, and without duplicates."""

import asyncio
import json

import pytest
from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Mount

from tests.cli.commands import nowhere
from tests.gateway.access.support import SECRET
from tests.gateway.access.support import token as signed
from tests.support.ports import free_port
from tests.support.servers import serve_app
from tidegate.cli.console import CommandFailed
from tidegate.cli.publishing.publisher import (
    ChannelTargetPublisher,
    RejectedError,
    RetryableError,
    SessionTargetPublisher,
    retry_delay,
)
from tidegate.config import AccessConfig
from tidegate.gateway import Namespace
from tidegate.server import ServerSettings, create_app


@pytest.fixture(params=[ChannelTargetPublisher, SessionTargetPublisher])
def kind(request):
    return request.param


def answering(status, body=b"{}"):
    """An app that gives every request the same response."""

    async def app(scope, receive, send):
        if scope["type"] == "http":
            while (await receive()).get("more_body"):
                pass
            await send({"type": "http.response.start", "status": status, "headers": []})
            await send({"type": "http.response.body", "body": body})

    return app


async def test_same_event_object_is_deduplicated_across_batches(served, channel):
    events = [{"type": "a"}, {"type": "b"}, {"type": "c"}]
    async with ChannelTargetPublisher(served.url, channel) as door:
        await door.publish(events[:2])
        await door.publish(events[1:])
        assert door.receipt()["duplicate"] is False
        await door.publish(events)
        assert door.receipt()["duplicate"] is True
    assert [kind for kind, _ in await asyncio.to_thread(served.history, channel)] == ["a", "b", "c"]


async def test_invalid_events_are_flagged_in_the_rejection(served, kind):
    name = f"bad-events-{kind.__name__}"
    async with kind(served.url, name) as door:
        for _ in range(2):  # without the session, and with it
            with pytest.raises(RejectedError, match="choose another type") as refusal:
                await door.publish([{"type": "a"}, {"type": "open"}])
            assert refusal.value.invalid_events
            await door.attach()
    assert served.history(name) == served.pairs(name) == []


async def test_attach_validates_the_channel(served, channel):
    async with ChannelTargetPublisher(served.url, channel) as door:
        await door.attach()
    settings = ServerSettings(port=0, token="t", namespaces=(Namespace(name="room"),))
    with serve_app(create_app(settings)) as url:
        async with ChannelTargetPublisher(url, channel, token="t") as door:
            await door.attach()
        async with ChannelTargetPublisher(url, "other:1", token="t") as door:
            with pytest.raises(RejectedError, match="unknown_namespace"):
                await door.attach(60.0)


async def test_attach_accepts_a_publish_only_token(channel):
    with serve_app(answering(403, b'{"code":"access_denied"}')) as url:
        async with ChannelTargetPublisher(url, channel) as door:
            await door.attach()
            with pytest.raises(RejectedError, match="access_denied"):
                await door.publish([{"type": "a"}])


async def test_unreachable_server_is_retryable(kind):
    async with kind(nowhere(), "a") as door:
        with pytest.raises(RetryableError, match="no server at http"):
            await door.publish([{"type": "a"}])
        with pytest.raises(RetryableError, match="no server at http"):
            await door.attach(0.01)


async def test_attach_waits_for_the_server(kind):
    port = free_port()
    tried = asyncio.Event()

    def rng():
        tried.set()
        return 1.0

    async def answer(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        body = b'{"sessionId":"a","epoch":"e","lastEventId":0}'
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body) + body)
        await writer.drain()
        writer.close()

    async with kind(f"http://127.0.0.1:{port}", "a") as door:
        attaching = asyncio.create_task(door.attach(60.0, rng=rng))
        await tried.wait()
        async with await asyncio.start_server(answer, "127.0.0.1", port), asyncio.timeout(30):
            await attaching


async def test_missing_or_wrong_token_fails_immediately(kind):
    with serve_app(create_app(ServerSettings(port=0, token="secret"))) as url:
        for token, words in ((None, "pass --token"), ("wrong", "rejected the token")):
            async with kind(url, "a", token=token) as door:
                with pytest.raises(RejectedError, match=words):
                    await door.attach(60.0)
                with pytest.raises(RejectedError, match=words):
                    await door.publish([{"type": "a"}])
        async with kind(url, "a", token="secret") as door:
            await door.attach()


@pytest.mark.parametrize("status", [429, 502, 503])
async def test_temporary_statuses_are_retryable(kind, status):
    with serve_app(answering(status)) as url:
        async with kind(url, "a") as door:
            with pytest.raises(RetryableError, match=str(status)):
                await door.attach()
            with pytest.raises(RetryableError, match=str(status)):
                await door.publish([{"type": "a"}])


@pytest.mark.parametrize(
    ("code", "error"),
    [
        ("broker_unavailable", RetryableError),
        ("rate_limited", RetryableError),
        ("access_denied", RejectedError),
        ("broker_error", RejectedError),
    ],
)
async def test_item_failure_fails_the_batch(channel, code, error):
    results = [
        {"channel": channel, "id": "0" * 16, "epoch": "e", "duplicate": False},
        {"channel": channel, "error": "no", "code": code},
    ]
    with serve_app(answering(200, json.dumps({"results": results}).encode())) as url:
        async with ChannelTargetPublisher(url, channel) as door:
            with pytest.raises(error, match=code) as failure:
                await door.publish([{"type": "a"}, {"type": "b"}])
    assert getattr(failure.value, "invalid_events", False) is (code == "broker_error")


@pytest.mark.parametrize(
    ("url", "token"), [("http://localhost", "two words"), ("http://localhost\r", None)]
)
def test_invalid_token_or_url_is_usage_error(kind, url, token):
    with pytest.raises(CommandFailed) as failure:
        kind(url, "a", token=token)
    assert failure.value.exit_code == 2


async def test_the_requested_delay_reaches_the_caller(kind):
    busy = Response(status_code=429, headers={"retry-after": "30"})
    with serve_app(Starlette(routes=[Mount("/", busy)])) as url:
        async with kind(url, "a") as publisher:
            for call in publisher.attach(), publisher.publish([{"type": "a"}]):
                with pytest.raises(RetryableError) as raised:
                    await call
                assert raised.value.retry_after == 30


async def test_publish_recreates_the_session(served, session_id):
    async with SessionTargetPublisher(served.url, session_id) as door:
        assert await door.publish([{"type": "a"}, {"type": "b"}]) == 2
        await asyncio.to_thread(served.call, lambda sessions: sessions.delete(session_id))
        assert await door.publish([{"type": "c"}]) == 1


async def test_attach_creates_or_finds_the_session(served, session_id):
    async with SessionTargetPublisher(served.url, session_id) as door:
        await door.attach()
        await door.publish([{"type": "a"}])
        await door.attach()
    assert await asyncio.to_thread(served.pairs, session_id) == [("a", None)]


async def test_jwt_error_uses_the_server_message(session_id):
    settings = ServerSettings(port=0, access=AccessConfig(jwt_key=SECRET))
    with serve_app(create_app(settings)) as url:
        async with SessionTargetPublisher(url, session_id, token=signed(exp=1)) as door:
            with pytest.raises(RejectedError, match="expired"):
                await door.attach()


@pytest.mark.parametrize(
    ("attempt", "seconds"), [(1, 0.25), (2, 0.5), (3, 1.0), (5, 4.0), (6, 5.0), (100_000, 5.0)]
)
def test_the_delay_doubles_up_to_a_cap(attempt, seconds):
    assert retry_delay(attempt, None, lambda: 0.0) == seconds


def test_delay_has_up_to_half_jitter():
    assert retry_delay(3, None, lambda: 0.5) == 0.75
    assert retry_delay(3, None, lambda: 1.0) == 0.5


def test_retry_after_is_the_minimum_delay():
    assert retry_delay(1, 7.0, lambda: 0.0) == 7.0
    assert retry_delay(6, 1.0, lambda: 0.0) == 5.0
