"""The dashboard in Chromium, on two nodes."""

import asyncio
import json
import re
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.redis_servers import redis_server
from tests.support.servers import eventually, serve_process
from tests.web.support import TOKEN, api_client, make_token, publish, serve_secured
from tidegate import EventBus
from tidegate.cli.app import run
from tidegate.events import Permanent, RawEvent

pytestmark = [pytest.mark.browser, pytest.mark.timeout(180)]

AXE = Path(__file__).parents[2] / "js/node_modules/axe-core/axe.min.js"
HTML = "<b id=markup>bold</b>"
LARGE = 2**53 + 1
STREAM = "/v1/dashboard/stream"
RECORD_LATENCY = """() => {
  const card = document.querySelector("#latency");
  window.latencies = "";
  new MutationObserver(() => (latencies += card.textContent))
    .observe(card, { childList: true, subtree: true });
}"""
CONFIG = """
gateway.broker = "{redis}"
[events]
redis.url = "{redis}"
database.url = "sqlite:///{folder}/app.db"
default_transport = "redis_stream"
transports.redis_stream.enabled = true
transports.outbox = {{ enabled = true, relay = false }}
"""


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    path = tmp_path_factory.mktemp("dashboard") / "tidegate.toml"
    with redis_server() as redis:
        path.write_text(CONFIG.format(redis=redis.url, folder=path.parent))
        assert run(["db", "upgrade", "--config", str(path)]) == 0
        yield str(path)


@pytest.fixture(scope="module")
def nodes(config):
    with (
        serve_secured("--config", config, gateway__node="a") as first,
        serve_secured("--config", config, gateway__node="b") as second,
    ):
        yield first, second


@pytest.fixture
async def dashboard(page, nodes):
    errors = []
    page.on("pageerror", lambda error: errors.append(error.message))
    page.on("console", lambda line: line.type == "error" and errors.append(line.text))
    await page.goto(f"{nodes[0]}/dashboard")
    await log_in(page, TOKEN)
    await wait_for_text(page, "#status", "Live")
    yield page
    assert await page.locator("#markup").count() == 0
    assert errors == []


async def log_in(page, token):
    await page.get_by_label("Token").fill(token)
    await page.keyboard.press("Enter")


async def activate(page, role, name):
    await page.get_by_role(role, name=name, exact=True).press("Enter")


async def wait_for_text(page, selector, text):
    await expect(page.locator(selector)).to_contain_text(text, timeout=40_000, use_inner_text=True)


async def audit(page):
    """Check accessibility and page overflow on a dark phone and a light desktop."""
    if not await page.evaluate("'axe' in window"):
        await page.evaluate(await asyncio.to_thread(AXE.read_text))
    for scheme, width in (("dark", 375), ("light", 1280)):
        await page.emulate_media(color_scheme=scheme)
        await page.set_viewport_size({"width": width, "height": 800})
        assert await page.evaluate("axe.run().then((result) => result.violations)") == []
        assert await page.evaluate("document.documentElement.scrollWidth") <= width


@pytest.mark.backends
async def test_a_fault_is_shown_with_the_servers_reason_while_it_lasts(page):
    with redis_server() as redis, serve_secured("--broker", redis.url) as node:
        await page.goto(f"{node}/dashboard")
        await log_in(page, TOKEN)
        await wait_for_text(page, "#nodes", "ready")
        redis.command("CONFIG", "SET", "maxmemory", 1)
        async with api_client(node) as api:
            await api.post("/v1/publish", json={"channel": "a", "type": "tick", "data": 1})
        await wait_for_text(page, "#faults", re.compile(r"broker\s.*maxmemory"))
        redis.command("CONFIG", "SET", "maxmemory", 0)
        await audit(page)
        await expect(page.locator("#faults")).to_be_hidden(timeout=40_000)


async def test_views_match_a_known_load(dashboard, nodes):
    page = dashboard
    async with AsyncExitStack() as stack:
        api = await stack.enter_async_context(api_client(nodes[1]))
        for node, count in zip(nodes, (2, 3), strict=True):
            user = await stack.enter_async_context(api_client(node, make_token(HTML)))
            for _ in range(count):
                await stack.enter_async_context(user.stream("GET", "/v1/stream?channel=room:1"))
        await wait_for_text(page, "#streams p", re.compile(r"^5\s*on 2 nodes"))
        await page.evaluate(RECORD_LATENCY)
        await publish(api, "room:1", *range(52))
        await wait_for_text(page, "#publishes", "· 52 total")
        await wait_for_text(page, "#deliveries", "· 260 total")
        assert "ms p99" in await page.evaluate("latencies")

        await activate(page, "link", "Clients")
        await wait_for_text(page, "#client-list", HTML)

        await activate(page, "link", "Channels")
        await wait_for_text(page, "#channel-list", "room:1 5")
        await activate(page, "button", "Inspect")
        await wait_for_text(page, "#channel-list", "room:1 6")
        await expect(page.get_by_role("button", name="Inspect")).to_be_focused()
        await page.get_by_label("Data").fill(json.dumps(HTML))
        await activate(page, "button", "Publish")
        await wait_for_text(page, "#inspector tbody", HTML)
        await activate(page, "button", "History")
        await activate(page, "button", "Next")
        await wait_for_text(page, "#inspector td.code", ["50", "51", HTML])

        await activate(page, "link", "Clients")
        await page.get_by_role("row", name=HTML).get_by_role("button").first.press("Enter")
        await wait_for_text(page, "#client-list", "dashboards: 5")

    # Last, because it changes the totals of the shared nodes.
    await check_numbers_are_shown_as_published(page)


async def check_numbers_are_shown_as_published(page):
    data = f'{{"id":{LARGE},"more":[{-LARGE},1.0]}}'
    await activate(page, "link", "Channels")
    await page.get_by_placeholder("room:1").fill("numbers")
    await page.get_by_label("Data").fill(data)
    await activate(page, "button", "Publish")
    await wait_for_text(page, "#notice", "Published")
    for view in "History", "Tail":
        await activate(page, "button", view)
        await wait_for_text(page, "#inspector", f"{view} of numbers")
        await wait_for_text(page, "#inspector tbody", data)


async def test_a_dead_letter_can_be_inspected_and_requeued(dashboard, config):
    page, bus, calls = dashboard, EventBus.from_config(config), []

    @bus.on("invoice", group="billing")
    async def fail_once(data):
        calls.append(data)
        if len(calls) == 1:
            raise Permanent(HTML)

    async with bus:
        await bus.publish(RawEvent("invoice", LARGE))
        await eventually(lambda: calls)
        await activate(page, "link", "Event bus")
        await wait_for_text(page, "#letters", HTML)
        await wait_for_text(page, "#consumers", "billing 1 0 0")
        await wait_for_text(page, "#outbox", "Backlog")
        await audit(page)
        await activate(page, "button", "Show")
        await wait_for_text(page, "#letter", str(LARGE))
        await page.keyboard.press("Escape")
        await activate(page, "button", "Requeue")
        await wait_for_text(page, "#letters", "No dead letters")
        await eventually(lambda: calls == [LARGE] * 2)


async def test_a_backlog_without_a_relay_is_not_an_error(dashboard):
    status = {"enabled": True, "backlog": 2, "oldest_seconds": 5, "relays": []}
    status |= dict.fromkeys(("failed", "blocked", "delayed", "dead"), 0)
    await dashboard.route("**/v1/events/outbox", lambda route: route.fulfill(json=status))
    await activate(dashboard, "link", "Event bus")
    await wait_for_text(dashboard, "#outbox", "Live or Django application sleeps")
    await expect(dashboard.locator("#outbox .error")).to_be_empty()


async def test_login_needs_an_admin_and_ends_on_revocation(page, nodes):
    await page.goto(f"{nodes[0]}/dashboard")
    await log_in(page, make_token())
    await wait_for_text(page, "#login-error", "admin")
    await log_in(page, make_token("operator", admin=True))
    await wait_for_text(page, "#status", "Live")
    async with api_client(nodes[1]) as api:
        await api.post("/v1/tokens/revoke", json={"user": "operator"})
    await wait_for_text(page, "#login-error", "revoked")
    await expect(page.locator("#nodes")).to_be_hidden()


async def test_anonymous_non_admin_and_cross_site_requests_are_refused(nodes):
    cookie = {"Cookie": f"tidegate_token={make_token(admin=True)}"}
    user = {"Authorization": f"Bearer {make_token()}"}
    async with api_client(nodes[0], None) as http:
        assert (await http.head(STREAM, headers=cookie)).status_code == 200
        for headers in ({}, user, cookie | {"Origin": "https://other.example"}):
            for method, path in (("HEAD", STREAM), ("POST", "/v1/events/dlq/requeue")):
                assert (await http.request(method, path, headers=headers)).status_code in {401, 403}
        page = await http.get("/dashboard")
        assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
        cached = await http.get("/dashboard", headers={"If-None-Match": page.headers["etag"]})
        assert cached.status_code == 304


@pytest.mark.backends
async def test_outages_are_shown_until_they_end(page):
    with redis_server() as redis, serve_secured("--broker", redis.url) as node:
        await page.goto(f"{node}/dashboard#events")
        await log_in(page, TOKEN)
        await wait_for_text(page, "#outbox", "No outbox")
        redis.kill()
        await wait_for_text(page, "#problem", "broker is unavailable")
        redis.start()
        await expect(page.locator("#problem")).to_be_hidden(timeout=40_000)
        node.terminate()
        await wait_for_text(page, "#status", "Reconnecting")
        with serve_secured(port=node.address[1]):
            await wait_for_text(page, "#status", "Live")


@pytest.mark.backends
async def test_the_login_and_gateway_views_are_accessible(page):
    with serve_secured() as node:
        await page.goto(f"{node}/dashboard")
        await log_in(page, "wrong")
        await wait_for_text(page, "#login-error", "Login failed")
        await audit(page)
        await log_in(page, TOKEN)
        await wait_for_text(page, "#nodes", "ready")
        await audit(page)
        await activate(page, "link", "Channels")
        await page.get_by_placeholder("room:1").fill("a" * 200)
        await activate(page, "button", "Publish")
        await activate(page, "button", "Tail")
        await wait_for_text(page, "#inspector tbody", "hello")
        await wait_for_text(page, "#channel-list", "aaa")
        await audit(page)
        await activate(page, "link", "Clients")
        await wait_for_text(page, "#client-list", "/dashboard")
        await audit(page)


async def test_a_trailing_slash_redirects_and_a_wrong_token_is_reported(page):
    with serve_secured() as node:
        await page.goto(f"{node}/dashboard/")
        assert page.url == f"{node}/dashboard"
        await log_in(page, "wrong")
        await wait_for_text(page, "#login-error", "the token is invalid")


async def test_the_inspector_shows_events_with_any_timestamp(page):
    times = ["1700000000000", "1700000000000.5", "1700000000000.0"]
    other_numbers = ["1700000000000000", "1700000000123456789", "-9007199254740993"]
    with serve_process("--dev") as node:
        async with api_client(node, None) as api:
            for number in times + other_numbers:
                meta = {"serverTimestamp": json.loads(number)}
                event = {"channel": "clock", "type": "tick", "data": 1, "meta": meta}
                (await api.post("/v1/publish", json=event)).raise_for_status()
        await page.goto(f"{node}/dashboard#channels")
        await page.get_by_placeholder("room:1").fill("clock")
        expected = [re.compile(r"^\d\d:\d\d:20$")] * len(times) + other_numbers
        for view, cells in ("History", expected), ("Tail", expected[::-1]):
            await activate(page, "button", view)
            await wait_for_text(page, "#inspector", f"{view} of clock")
            await wait_for_text(page, "#inspector td:first-child", cells)
        await expect(page.locator("#disabled")).to_be_hidden()
