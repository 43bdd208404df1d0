"""Django middleware can use a pushed response's ``content``, as it can use that of a poll."""

import zlib

import pytest

from tests.support.servers import read_until, wait_until
from tests.wsgi_push.running import run_site

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with run_site(tmp_path_factory.mktemp("site"), "django", "sync") as site:
        yield site


@pytest.fixture
def site(running):
    yield running
    running.close_streams()


def miss_event(site, data):
    """Return the cursor of a client that has missed one event."""
    cursor = site.http.get("/live?tidegate_poll=1").headers["last-event-id"]
    witness, _ = site.follow()
    site.commit(data)
    read_until(witness, data.encode())
    return cursor


def test_middleware_that_measures_the_body_keeps_the_stream(site):
    cursor = miss_event(site, "missed")
    sock, received = site.follow("/live?use=measure", f"Last-Event-ID: {cursor}")
    site.commit("later")
    received += read_until(sock, b"later")
    assert b"X-Size: " in received
    assert received.count(b'"missed"') == 1


@pytest.mark.parametrize("use", ["length", "etag", "mask", "search", "cache", "wrap", "copy"])
def test_middleware_that_relies_on_the_body_gets_a_correct_poll(site, use):
    # Only requests with the same encodings poll from now on.
    headers = {"Last-Event-ID": miss_event(site, "secret"), "Accept-Encoding": use}
    response = site.http.get(f"/live?use={use}", headers=headers).raise_for_status()
    assert '"poll":true' in response.text
    assert response.text.count('"masked"' if use in ("mask", "wrap") else '"secret"') == 1
    if use == "etag":
        assert response.headers["etag"] == f'"{zlib.crc32(response.content)}"'
    # The next request does not subscribe in vain, even without the middleware.
    assert '"poll":true' in site.http.get("/live", headers=headers).text
    wait_until(site.list_fallbacks)
    (warning,) = site.list_fallbacks()
    assert "response.content" in warning
