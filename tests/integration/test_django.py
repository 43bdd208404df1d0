"""Streams from Django views, on real ASGI servers."""

import sys

import httpx
import pytest
from django.core.exceptions import ImproperlyConfigured
from httpx_sse import EventSource

from tests.support.servers import serve_command, wait_until
from tidegate import Channel
from tidegate.integrations.django import EventStreamResponse

pytestmark = [pytest.mark.server, pytest.mark.timeout(180)]


@pytest.fixture(
    scope="module",
    params=[
        pytest.param("uvicorn --port 0", id="asgi"),
        pytest.param("uvicorn --port 0 --http tidegate.stream:DetachProtocol", id="detached"),
        pytest.param("hypercorn --bind 127.0.0.1:0", id="hypercorn", marks=pytest.mark.backends),
    ],
)
def client(request):
    command = [*request.param.split(), "tests.integration.django_app:application"]
    with (
        serve_command(sys.executable, "-m", *command, alive="/count") as url,
        httpx.Client(base_url=str(url), timeout=60) as client,
    ):
        yield client
    assert "Traceback" not in url.output


def read_event(response):
    return next(event for event in EventSource(response).iter_sse() if event.event == "n")


def test_streams_and_resumes_with_djangos_headers(client):
    with client.stream("GET", "/events") as response:
        assert response.headers["x-frame-options"] == "DENY"
        assert dict(response.cookies) == {"a": "1", "b": "2"}
        assert not {"content-encoding", "tidegate-placeholder"} & set(response.headers)
        client.post("/publish/1")
        event = read_event(response)
    assert event.json()["data"] == 1
    client.post("/publish/2")
    with client.stream("GET", "/events?format=raw", headers={"Last-Event-ID": event.id}) as resumed:
        assert read_event(resumed).data == "2"


def test_a_stream_holds_no_django_request_and_ends_on_disconnect(client):
    with client.stream("GET", "/events"):
        wait_until(lambda: client.get("/count").json() == {"requests": 0, "streams": 1})
    wait_until(lambda: client.get("/count").json()["streams"] == 0)


def test_the_application_can_disconnect_a_user(client):
    with client.stream("GET", "/events") as response:
        client.post("/disconnect")
        assert b"stream_open" in response.read()


def test_a_replaced_or_rejected_response_sends_no_events(client):
    assert client.get("/events?replace").text == "replaced"
    rejected = client.get("/events?status=403")
    assert (rejected.status_code, rejected.text) == (403, "")


def test_a_refusal_keeps_its_status_and_djangos_headers(client):
    with client.stream("GET", "/single"):
        refused = client.get("/single")
    assert refused.is_error
    assert refused.json()["code"] == "subscriber_limit"
    assert refused.headers["x-frame-options"] == "DENY"


def test_a_missing_middleware_is_explained():
    with pytest.raises(ImproperlyConfigured, match=r"StreamMiddleware\(get_asgi_application"):
        EventStreamResponse(Channel("news"), object())
