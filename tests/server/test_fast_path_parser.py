"""The fast path parses a request exactly as uvicorn does, or declines it."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tidegate.server.fast_path import read_request
from tidegate.stream.requests import BODY

GET = b"GET /v1/stream?channel=a HTTP/1.1\r\nHost: x\r\nX-One: 1\r\nx-one:  2\r\n\r\n"
POST = b"POST /v1/publish HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}"


def test_a_request_becomes_a_scope():
    scope = read_request(GET, b"GET")
    assert scope["path"] == "/v1/stream"
    assert scope["raw_path"] == b"/v1/stream"
    assert scope["query_string"] == b"channel=a"
    assert scope["method"] == "GET"
    assert scope["http_version"] == "1.1"
    assert scope["headers"] == [(b"host", b"x"), (b"x-one", b"1"), (b"x-one", b"2")]
    assert scope[BODY] == b""


def test_body_is_included_in_scope():
    assert read_request(POST, b"POST")[BODY] == b"{}"


@pytest.mark.parametrize(
    "data",
    [
        GET[:-1],
        GET + b"G",
        GET + GET,
        GET.replace(b"1.1", b"1.0"),
        GET.replace(b"/v1", b"/%761"),
        GET.replace(b"X-One", b"Expect"),
        GET.replace(b"X-One: 1", b"Transfer-Encoding: chunked"),
        GET.replace(b"X-One: 1", b"Connection: upgrade\r\nUpgrade: h2c"),
        GET.replace(b"Host: x", b"Host x"),
        GET.replace(b"GET", b"HEAD"),
        POST,
        b"",
        b"\r\n",
        b"GET",
    ],
)
def test_non_plain_get_is_not_parsed(data):
    assert read_request(data, b"GET") is None


@pytest.mark.parametrize("data", [POST[:-1], POST + b"x", POST.replace(b"2", b"-2")])
def test_incomplete_or_pipelined_body_is_not_parsed(data):
    assert read_request(data, b"POST") is None


@given(st.binary(max_size=300), st.sampled_from([GET, POST]), st.data())
def test_arbitrary_bytes_never_raise(noise, data, draw):
    at = draw.draw(st.integers(0, len(data)))
    for bytes_ in (noise, data[:at] + noise, data[:at] + noise + data[at:]):
        for method in (b"GET", b"POST"):
            scope = read_request(bytes_, method)
            assert scope is None or scope["path"].startswith(("/", "*"))
