"""The correlation id of a request."""

from uuid import UUID

from httpx import ASGITransport, AsyncClient
from starlette.applications import Starlette
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from tidegate.events import RawEvent
from tidegate.events.model.correlation import CorrelationMiddleware, correlation_id, sanitize_id
from tidegate.testing import RecordingBus


def client():
    async def show(request):
        return PlainTextResponse(correlation_id.get())

    app = CorrelationMiddleware(Starlette(routes=[Route("/", show)]))
    return AsyncClient(transport=ASGITransport(app), base_url="http://test")


async def test_request_id_header_becomes_correlation_id():
    async with client() as http:
        assert (await http.get("/", headers={"x-request-id": "r1"})).text == "r1"
    assert correlation_id.get() == ""


async def test_missing_request_id_is_generated():
    async with client() as http:
        first, second = [(await http.get("/")).text for _ in range(2)]
    assert len(first) == len(second) == 36
    assert first != second


async def test_lifespan_scope_passes_through():
    scopes = []

    async def app(scope, receive, send):
        scopes.append(scope["type"])

    await CorrelationMiddleware(app)({"type": "lifespan"}, None, None)
    assert scopes == ["lifespan"]


def test_sanitize_id_truncates():
    assert sanitize_id("x" * 200) == "x" * 128
    assert sanitize_id("a\nb\x00") == "ab"


async def test_correlation_id_accepts_a_uuid():
    async with RecordingBus() as bus:
        token = correlation_id.set(UUID(int=7))
        await bus.publish(RawEvent("a"))
        correlation_id.reset(token)
    assert bus.published[0].correlation_id == "00000000-0000-0000-0000-000000000007"
