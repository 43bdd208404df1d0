"""Shared httpx helpers: a missing package, error classification and bounded bodies."""

import gzip
import subprocess
import sys

import httpx
import pytest

from tests.client.support import scripted
from tidegate.client import http
from tidegate.client.core import Step, StreamCore
from tidegate.errors import ClientError, StreamUnavailable

URL = "http://h/session/a"


def run(code):
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=False
    )
    assert done.returncode == 0, done.stderr


@pytest.mark.slow
def test_a_broken_httpx_is_not_reported_as_missing(tmp_path):
    (tmp_path / "httpx.py").write_text("import not_there_at_all\n", encoding="utf-8")
    run(
        f"""
import sys
sys.path.insert(0, {str(tmp_path)!r})
try:
    import tidegate.client
except ImportError as error:
    assert error.name == "not_there_at_all", error
else:
    raise AssertionError("it was imported")
"""
    )


def test_timeout_must_be_positive():
    assert http.timeouts(5).read == 5
    assert http.timeouts(5).connect == http.CONNECT_TIMEOUT
    for wrong in (0, -1, float("nan")):
        with pytest.raises(ValueError, match="more than 0 s"):
            http.timeouts(wrong)


def test_invalid_url_raises_value_error():
    assert http.checked_url(URL) == URL
    assert http.checked_url(5) == 5
    with pytest.raises(ValueError, match="not a URL"):
        http.checked_url("http://h/\0")


@pytest.mark.parametrize(
    ("error", "message"),
    [
        (httpx.TooManyRedirects("x"), "too many redirects"),
        (httpx.UnsupportedProtocol("x"), "not http or https"),
        (httpx.LocalProtocolError("Illegal header value b's3cret\\n'"), "characters that HTTP"),
    ],
)
def test_permanent_transport_errors_are_final(error, message):
    core = StreamCore(URL)
    with pytest.raises(ClientError, match=message) as raised:
        http.failed(core, error)
    assert "s3cret" not in str(raised.value)
    assert core.end_reason == "refused"


def test_other_errors_retry_up_to_max_attempts():
    core = StreamCore(URL, max_attempts=2)
    http.failed(core, httpx.ReadTimeout(""))
    assert core.step is Step.WAIT
    assert core.statistics().last_problem == "ReadTimeout"
    core.waited()
    error = httpx.ConnectError("refused")
    with pytest.raises(StreamUnavailable, match="ConnectError: refused") as raised:
        http.failed(core, error)
    assert raised.value.__cause__ is error


def test_never_sent_classifies_errors():
    sure = [httpx.ConnectError, httpx.ConnectTimeout, httpx.PoolTimeout]
    unsure = [httpx.ReadTimeout, httpx.WriteError, httpx.RemoteProtocolError, httpx.ReadError]
    assert all(http.never_sent(kind("x")) for kind in sure)
    assert not any(http.never_sent(kind("x")) for kind in unsure)


def test_error_description_is_sanitized():
    text = http.describe_error(httpx.RemoteProtocolError("\x1b[2J\n" * 1000))
    assert text.isprintable()
    assert len(text) < 600


def test_invalid_host_is_a_connect_error():
    with httpx.Client() as client, pytest.raises(httpx.ConnectError) as raised:
        http.send_sync(client, client.build_request("GET", "http://a..b"))
    assert http.never_sent(raised.value)


@pytest.mark.parametrize(
    ("header", "encoding"),
    [
        (None, None),
        ("", None),
        ("identity", None),
        (" Identity", None),
        ("gzip", "gzip"),
        ("gzip, br", "gzip, br"),
        ("\x9b", r"\x9b"),
    ],
)
def test_unexpected_encoding_is_detected(header, encoding):
    headers = [] if header is None else [(b"content-encoding", header.encode("latin-1"))]
    assert http.unexpected_encoding(httpx.Response(200, headers=headers)) == encoding


async def test_compressed_body_is_not_inflated():
    sent = gzip.compress(b"x" * 10**6)
    with scripted(lambda peer: peer.answer(200, sent, content_encoding="gzip")) as server:
        async with httpx.AsyncClient() as client, client.stream("GET", server.url) as response:
            assert await http.read_body(response, 5000) == sent[:5000]
        with httpx.stream("GET", server.url) as response:
            assert http.read_body_sync(response, 5000) == sent[:5000]


@pytest.mark.parametrize("size", [0, 10, 100_000])
async def test_body_read_is_bounded(size):
    with scripted(lambda peer: peer.answer(200, b"x" * size)) as server:
        async with httpx.AsyncClient() as client, client.stream("GET", server.url) as response:
            assert await http.read_body(response, 5000) == b"x" * min(size, 5000)
        with httpx.stream("GET", server.url) as response:
            assert http.read_body_sync(response, 5000) == b"x" * min(size, 5000)
