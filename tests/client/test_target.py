"""The URLs and headers of the client's requests."""

import json

import pytest

from tidegate.client.cursor import Cursor
from tidegate.client.target import MAX_URL, Selection, Target, bearer, gateway_url, redact_url

BASE = "http://h:1/api"
SESSION = Target(f"{BASE}/session/a~1/events", f"{BASE}/session/a~1/load", f"{BASE}/capabilities")


@pytest.mark.parametrize("end", ["", "/", "/events", "/events/", "/load", "/snapshot"])
def test_session_url_forms(end):
    assert Target.read(f"{BASE}/session/a~1{end}") == SESSION


def test_a_session_at_the_root():
    assert Target.read("https://h/session/a") == Target(
        "https://h/session/a/events", "https://h/session/a/load", "https://h/capabilities"
    )


@pytest.mark.parametrize("name", ["events", "load", "session"])
def test_a_session_may_be_named_like_a_route(name):
    target = Target.read(f"http://h/session/{name}")
    assert target.events == f"http://h/session/{name}/events"
    assert Target.read(f"http://h/session/{name}/events") == target


def test_a_query_is_kept_for_the_stream_and_a_fragment_dropped():
    target = Target.read("http://h/session/a?ticket=t&x#top")
    assert target.events == "http://h/session/a/events?ticket=t&x"
    assert target.load == "http://h/session/a/load"
    assert target.capabilities == "http://h/capabilities"


@pytest.mark.parametrize(
    "url", ["http://h", "http://h/", "http://h/stream?a=b", "http://h/session", "http://h/session/"]
)
def test_other_urls_are_unchanged(url):
    assert Target.read(url) == Target(url)


@pytest.mark.parametrize(
    "url", ["", "h/session/a", "ftp://h/x", "http:///x", "http://h:0/", "http://h:x/", "http://[/"]
)
def test_invalid_url_is_rejected(url):
    with pytest.raises(ValueError, match="http://HOST"):
        Target.read(url)


def test_a_url_is_a_str():
    with pytest.raises(TypeError, match="a URL must be a str, not bytes"):
        Target.read(b"http://h")


def stream(target=SESSION, cursor=None, token=None, headers=None, parameters=None):
    return target.stream(
        cursor=cursor, token=token, headers=headers or {}, parameters=parameters or {}
    )


def test_live_request_has_minimal_headers():
    request = stream()
    assert request.url == SESSION.events
    assert request.headers == {
        "Accept": "text/event-stream",
        "Accept-Encoding": "identity",
        "Cache-Control": "no-store",
    }


def test_parameters_join_the_query_unless_they_are_there():
    target = Target.read("http://h/session/a?ids=plain&x=1")
    assert stream(target, parameters={"ids": "epoch", "maxQueued": "16"}).url == (
        "http://h/session/a/events?ids=plain&x=1&maxQueued=16"
    )
    assert stream(parameters={"ids": "epoch"}).url == f"{SESSION.events}?ids=epoch"


def test_cursor_and_epoch_headers():
    assert stream(cursor=Cursor.given(5)).headers["Last-Event-ID"] == "5"
    assert "Tidegate-Epoch" not in stream(cursor=Cursor.given(5)).headers
    headers = stream(cursor=Cursor.given(5, "e1")).headers
    assert (headers["Last-Event-ID"], headers["Tidegate-Epoch"]) == ("5", "e1")
    headers = stream(cursor=Cursor.given("e1-5")).headers
    assert headers["Last-Event-ID"] == "e1-5"
    assert "Tidegate-Epoch" not in headers


def test_a_token_goes_into_a_header_and_not_into_the_url():
    request = stream(token="s3cret")
    assert request.headers["Authorization"] == "Bearer s3cret"
    assert "s3cret" not in request.url


def test_protocol_headers_override_caller_headers():
    given = {"accept": "*/*", "X-Mine": "1", "last-event-id": "9", "authorization": "Basic x"}
    headers = stream(cursor=Cursor.given(5), headers=given).headers
    assert headers["X-Mine"] == "1"
    assert headers["Last-Event-ID"] == "5"
    assert headers["authorization"] == "Basic x"
    assert "accept" not in headers
    assert "authorization" not in stream(token="t", headers=given).headers
    assert given["accept"] == "*/*"


def test_the_preflight_asks_for_json_with_the_token():
    request = SESSION.preflight(token="t", headers={"X-Mine": "1"})
    assert request.url == SESSION.capabilities
    assert request.headers == {
        "X-Mine": "1",
        "Accept": "application/json",
        "Accept-Encoding": "identity",
        "Authorization": "Bearer t",
    }


def test_non_session_url_has_no_preflight():
    with pytest.raises(ValueError, match="session/ID/events"):
        Target.read("http://h/stream").preflight(token=None, headers={})


@pytest.mark.parametrize("token", ["", "a b", "a\r\nX: y", "é", "\x7f", "a\0"])
def test_invalid_token_error_hides_the_token(token):
    with pytest.raises(ValueError, match="visible ASCII") as raised:
        bearer(token)
    assert not token or token not in str(raised.value)


def test_a_token_is_a_str():
    with pytest.raises(TypeError, match="a token must be a str, not bytes"):
        bearer(b"t")
    assert bearer(None) == {}


def test_logged_url_omits_password_and_query():
    assert redact_url("http://me:pw@h:1/session/a/events?ticket=t") == "http://h:1/session/a/events"
    assert redact_url("http://h/é") == "http://h/\\xe9"


def asks(url, *channels, cursor=None, parameters=None, **options):
    target = Target.of_channels(url, Selection.given(channels or None, **options))
    return target.stream(
        cursor=Cursor.opaque(cursor or ""), token=None, headers={}, parameters=parameters or {}
    )


@pytest.mark.parametrize(
    ("url", "where"),
    [
        ("http://h", "http://h/v1/stream"),
        ("http://h/", "http://h/v1/stream"),
        ("http://h/live/", "http://h/live/v1/stream"),
        ("http://h/live/v1/stream", "http://h/live/v1/stream"),
        ("http://h/v1/stream/", "http://h/v1/stream/"),
        ("http://h/v1/publish", "http://h/v1/stream"),
    ],
)
def test_channels_are_below_a_base_url(url, where):
    assert asks(url, "room:1", "b@c").url == f"{where}?channel=room:1&channel=b@c"


def test_the_callers_query_is_kept_with_the_channels():
    request = asks("http://h/?ticket=t", "a", tail=5)
    assert request.url == "http://h/v1/stream?ticket=t&channel=a&tail=5"
    assert (request.method, request.body) == ("GET", None)


def test_url_can_list_its_channels():
    url = "http://h/v1/stream?channel=a&channel=b%3A1&channel=a"
    target = Target.read(url)
    assert target.channels == ("a", "b:1")
    assert asks(url).url == url
    assert asks(url, tags={"k": "v"}, from_beginning=True).url == f"{url}&from=beginning&tags=k:v"


def test_cursor_suppresses_start_options():
    request = asks("http://h", "a", cursor="1x", tail=5, tags={"k": "v"})
    assert request.url == "http://h/v1/stream?channel=a&tags=k:v"
    assert request.headers["Last-Event-ID"] == "1x"
    assert "Tidegate-Epoch" not in request.headers


def test_long_channel_list_uses_post():
    names = [f"{n:0>200}" for n in range(40)]
    request = asks("http://h/?ticket=t", *names, tail=3, tags={"k": "v"})
    assert (request.method, request.url) == ("POST", "http://h/v1/stream?ticket=t")
    assert request.headers["Content-Type"] == "application/json"
    assert json.loads(request.body) == {"channels": names, "tail": 3, "tags": {"k": "v"}}
    assert request.headers["Accept"] == "text/event-stream"
    few = asks("http://h", *names[:37])
    assert few.method == "GET"
    assert len(few.url) <= MAX_URL


def test_url_with_channels_stays_a_get():
    url = "http://h/v1/stream?" + "&".join(f"channel={n:0>200}" for n in range(50))
    assert (asks(url).method, asks(url).url) == ("GET", url)


@pytest.mark.parametrize("url", ["http://h", "http://h/v1/stream", "http://h/feed"])
def test_missing_channels_are_rejected(url):
    with pytest.raises(ValueError, match=r"channels=\[…\] or add \?channel="):
        Target.of_channels(url, Selection.given(None, tail=5))


def test_conflicting_channel_sources_are_rejected():
    with pytest.raises(ValueError, match="already lists channels"):
        asks("http://h/v1/stream?channel=a", "b")
    with pytest.raises(ValueError, match="not a session URL"):
        asks("http://h/session/a", "b")
    with pytest.raises(ValueError, match="invalid channel name"):
        asks("http://h/v1/stream?channel=a%20b")


@pytest.mark.parametrize(
    ("url", "where"),
    [
        ("http://h", "http://h/v1/channels/a:b@c/snapshot"),
        ("http://h/live/v1/stream?channel=x#y", "http://h/live/v1/channels/a:b@c/snapshot"),
        ("http://h/v1/publish?ticket=t", "http://h/v1/channels/a:b@c/snapshot"),
    ],
)
def test_gateway_url_joins_route_segments(url, where):
    assert gateway_url(url, "channels", "a:b@c", "snapshot") == where


def test_invalid_gateway_url_is_rejected():
    with pytest.raises(ValueError, match="http://HOST"):
        gateway_url("h", "publish")
