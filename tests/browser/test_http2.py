"""Chromium over HTTP/2, behind nginx and Caddy mostly: many tabs of one site, and restarts."""

from __future__ import annotations

from contextlib import ExitStack

import httpx
import pytest

from tests.browser.watched import Watched
from tests.integration.reverse_proxies import CONFIGURATIONS, run_proxy
from tests.support.certificates import make_certificate
from tests.support.servers import eventually, serve_process

pytestmark = [pytest.mark.browser, pytest.mark.server]

STREAM = "/v1/stream?channel=room"
TYPES = ("tick", "stream_open", "state_resync_required", "stream_error")


class Node:
    """A server process that can be started again, on its port and with its history."""

    def __init__(self, folder):
        self._folder = folder
        self._port = None
        self._stack = ExitStack()
        self._number = 0

    def start(self):
        served = self._stack.enter_context(
            serve_process(
                "--dev",
                "--data",
                str(self._folder),
                port=self._port,
                env={"TIDEGATE__GATEWAY__RETRY_MS": "100"},  # pages come back soon
            )
        )
        self.address = served.address
        self._port = served.address[1]
        self._http = self._stack.enter_context(
            httpx.Client(base_url=str(served), trust_env=False, timeout=20)
        )

    def stop(self):
        self._stack.close()

    def publish(self):
        """Publish the next tick, and return its number."""
        self._number += 1
        item = {"channel": "room", "type": "tick", "data": {"n": self._number}}
        answer = self._http.post("/v1/publish", json=item)
        assert answer.status_code == 200, answer.text
        return self._number

    @property
    def streams(self):
        """The number of open streams."""
        return self._http.get("/v1/channels/room").json()["subscribers"]


@pytest.fixture
def node(tmp_path):
    node = Node(tmp_path / "data")
    node.start()
    yield node
    node.stop()


@pytest.fixture(params=CONFIGURATIONS)
def proxy(request, node, tmp_path):
    # A page that finds no node comes back soon.
    changes = {} if "short" in request.param else {"retry: 5000": "retry: 100"}
    with run_proxy(request.param, tmp_path, node.address, changes=changes) as running:
        yield running


@pytest.fixture
async def tabs(browser):
    """Seven tabs of one window, each with an empty page."""
    context = await browser.new_context(ignore_https_errors=True)
    context.set_default_timeout(20_000)
    yield [await context.new_page() for _ in range(7)]
    await context.close()


async def protocol_of(tab):
    return await tab.evaluate("performance.getEntriesByType('navigation')[0].nextHopProtocol")


@pytest.mark.backends
async def test_over_http_2_seven_tabs_of_one_site_are_live(node, proxy, tabs):
    pages = [Watched(tab, TYPES) for tab in tabs]
    for page in pages:
        await page.open(proxy.url, STREAM)
        await page.until_type("stream_open")
    assert await protocol_of(tabs[0]) == "h2"
    number = node.publish()
    for page in pages:
        await page.until_tick(number)
    # All on one connection: one that goes ends its stream, and none of the others.
    await tabs[0].close()
    await eventually(lambda: node.streams == 6)
    number = node.publish()
    for page in pages[1:]:
        await page.until_tick(number)
        assert page.states == ["open"]


async def test_a_node_with_native_http_2_serves_seven_tabs(tabs, tmp_path):
    certificate, key = make_certificate(tmp_path)
    encrypted = ("--tls-cert", str(certificate), "--tls-key", str(key))
    with serve_process("--dev", "--http2", *encrypted) as node:
        pages = [Watched(tab, TYPES) for tab in tabs]
        for page in pages:
            await page.open(node, STREAM)
            await page.until_type("stream_open")
        assert await protocol_of(tabs[0]) == "h2"
        item = {"channel": "room", "type": "tick", "data": {"n": 1}}
        async with httpx.AsyncClient(verify=False, trust_env=False, timeout=20) as client:
            assert (await client.post(f"{node}/v1/publish", json=item)).status_code == 200
        for page in pages:
            await page.until_tick(1)


@pytest.mark.backends
async def test_http1_seventh_tab_waits_for_a_connection(node, tabs, tmp_path):
    with run_proxy("nginx/tidegate.conf", tmp_path, node.address) as proxy:
        pages = [Watched(tab, TYPES) for tab in tabs]
        for tab in tabs:
            await tab.goto(proxy.plain)
        assert await protocol_of(tabs[0]) == "http/1.1"
        *six, seventh = pages
        for page in six:
            await page.follow(STREAM)
            await page.until_type("stream_open")
        await seventh.follow(STREAM)
        number = node.publish()
        for page in six:
            await page.until_tick(number)
        await seventh.until("() => source.readyState === EventSource.CONNECTING")
        assert not seventh.seen
        assert node.streams == 6
        await tabs[0].close()
        await seventh.until_type("stream_open")


@pytest.mark.backends
async def test_each_event_arrives_once_through_proxy_and_node_restarts(node, proxy, tabs, request):
    page = Watched(tabs[0], TYPES)
    await page.open(proxy.url, STREAM)
    await page.until_type("stream_open")
    await page.until_tick(node.publish())
    proxy.stop()
    await page.until_state("connecting")
    node.publish()
    proxy.start()
    await page.until_tick(node.publish())
    if "short" in request.node.callspec.params["proxy"]:
        return
    # It comes back before the node does, and is not turned away for good.
    node.stop()
    await page.until_state("open", 4)
    node.start()
    await page.until_tick(node.publish())
    assert [event["data"]["n"] for event in page.of_type("tick")] == [1, 2, 3, 4]
    assert not page.of_type("state_resync_required")


@pytest.mark.backends
async def test_short_config_fails_permanently_during_node_outage(node, tabs, tmp_path):
    """That is every proxy's default behaviour, as docs/operations/deploy.md says."""
    with run_proxy("nginx/short.conf", tmp_path, node.address) as proxy:
        page = Watched(tabs[0], TYPES)
        await page.open(proxy.url, STREAM)
        await page.until_type("stream_open")
        node.stop()
        await page.until_state("closed")
