"""A redirected tab stays away from the login page, and recovers when the redirect ends."""

import asyncio
import sys
from contextlib import ExitStack, chdir, suppress
from pathlib import Path

import httpx
import pytest
from playwright.async_api import TimeoutError as BrowserTimeout
from playwright.async_api import expect

from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

RECHECKS = 20
KEEP_SHOWING_TAB = "setInterval(() => document.dispatchEvent(new Event('visibilitychange')), 1500)"
FOLLOW = """async (url) => {
  const { follow } = await import("/live/client.js");
  window.follower = follow(url, { load() {} });
}"""
# Collects the timers of over five minutes. `endPause` moves the clock on, and runs such a timer.
# On a stopped page, short timers fire at once, so the rechecks end soon.
CONTROL_TIMERS = """{
  const [setTimer, clearTimer, readClock] = [setTimeout, clearTimeout, Date.now];
  let skippedMs = 0;
  window.pauses = new Map();
  Date.now = () => readClock() + skippedMs;
  window.setTimeout = (run, ms, ...rest) => {
    const isShortened = ms < 2000 && document.querySelector("html[data-tidegate-stopped]");
    const timer = setTimer(run, isShortened ? 0 : ms, ...rest);
    if (ms > 300_000) pauses.set(timer, { run, ms });
    return timer;
  };
  window.clearTimeout = (timer) => {
    pauses.delete(timer);
    clearTimer(timer);
  };
  window.endPause = () => {
    const [[timer, { run, ms }]] = pauses;
    clearTimeout(timer);
    skippedMs += ms;
    run();
  };
}"""
HIDE_TAB = "Object.defineProperty(document, 'hidden', { value: true, configurable: true }) && 0"
SHOW_TAB = "delete document.hidden; document.dispatchEvent(new Event('visibilitychange'))"


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    urls = {}
    program = str(Path(__file__).with_name("two_step_site.py"))
    with ExitStack() as stack:
        for framework in "django", "flask":
            port = free_port()
            with chdir(tmp_path_factory.mktemp(framework)):
                command = sys.executable, program, framework, str(port)
                stack.enter_context(serve_command(*command, port=port))
            urls[framework] = f"http://127.0.0.1:{port}"
        yield urls


class Tab:
    def __init__(self, page, server):
        self.page = page
        self.server = server
        self.options = {"number": 0}

    async def change(self, **options):
        """Change the site's options, and publish the next number."""
        self.options |= options
        self.options["number"] += 1
        async with httpx.AsyncClient(timeout=60) as client:
            (await client.post(f"{self.server}/set", json=self.options)).raise_for_status()

    async def open(self, path, provider="127.0.0.1", **options):
        """Log in and open a page. A fragment becomes its address."""
        await self.change(provider=self.server.replace("127.0.0.1", provider), **options)
        await self.page.goto(f"{self.server}/login")
        await self.page.click("a")
        await self.page.wait_for_selector("main")
        await self.page.goto("about:blank")
        await self.page.goto(self.server + path)

    async def check_updates(self):
        await self.page.wait_for_selector("html[data-tidegate-status=live]")
        await self.change()
        text = f"Welcome {self.options['number']}"
        await expect(self.page.locator("main")).to_have_text(text, timeout=60_000)

    async def wait_for_retries(self, path):
        """Return once a whole retry has happened, which takes up to two requests."""
        timer = await self.page.evaluate(KEEP_SHOWING_TAB)
        for _ in range(3):
            await self.page.wait_for_event("request", lambda sent: httpx.URL(sent.url).path == path)
        await self.page.evaluate("(timer) => clearInterval(timer)", timer)

    async def wait_for_silence(self):
        """Return once the page has sent no request for a second."""
        async with asyncio.timeout(60):
            with suppress(BrowserTimeout):
                while True:
                    await self.page.wait_for_event("request", timeout=1000)

    async def start_maintenance(self):
        """Open a page whose timers `end_pause` controls, and let its rechecks run out."""
        await self.page.add_init_script(CONTROL_TIMERS)
        await self.open("/")
        await self.check_updates()
        urls = []
        self.page.on("request", lambda request: urls.append(request.url))
        await self.change(maintenance=True)
        await eventually(lambda: urls.count(f"{self.server}/") > RECHECKS, 60)
        await self.wait_for_silence()

    async def end_pause(self):
        await self.page.wait_for_function("pauses.size")
        await self.page.evaluate("endPause()")

    async def log_in_beside(self, retried_path):
        other = await self.page.context.new_page()
        await other.goto(f"{self.server}/login")
        await self.wait_for_retries(retried_path)
        await other.click("a")
        assert "Welcome" in await other.inner_text("main")


@pytest.fixture
async def tab(page, servers, framework):
    page.context.set_default_timeout(60_000)
    await page.add_init_script("Math.random = () => 0.05")  # shortens the backoff
    return Tab(page, servers[framework])


@pytest.mark.parametrize("framework", ["django", "flask"])
@pytest.mark.parametrize(
    ("address", "provider"), [("/", "127.0.0.1"), ("/", "localhost"), ("/alias", "localhost")]
)
async def test_a_login_succeeds_beside_a_logged_out_page(tab, address, provider):
    await tab.open(f"/#{address}", provider)
    await tab.check_updates()
    await tab.page.context.clear_cookies()
    await tab.change()
    await tab.page.wait_for_selector("html[data-tidegate-stopped]")
    await tab.log_in_beside(address)
    await tab.check_updates()


@pytest.mark.parametrize("framework", ["django", "flask"])
async def test_a_login_succeeds_beside_a_public_page_whose_stream_is_redirected(tab):
    await tab.open("/", public=["/"])
    await tab.check_updates()
    await tab.page.context.clear_cookies()
    async with tab.page.expect_response("**/code?*"):
        for event in "freeze", "resume":  # reconnects the stream
            await tab.page.evaluate("(type) => document.dispatchEvent(new Event(type))", event)
    await tab.log_in_beside("/live/")


@pytest.mark.parametrize("framework", ["flask"])
@pytest.mark.parametrize("url", ["/live/", "/live"], ids=["direct", "redirected"])
async def test_a_login_on_another_origin_succeeds_beside_a_follower(tab, url):
    await tab.open("/healthz", "localhost")
    await tab.page.evaluate(FOLLOW, url)
    await tab.page.wait_for_function("follower.status === 'open'")
    await tab.page.context.clear_cookies()
    await tab.page.wait_for_function("follower.status === 'reconnecting'")
    await tab.log_in_beside(url)
    await tab.page.wait_for_function("follower.status === 'open'")


@pytest.mark.parametrize("framework", ["django", "flask"])
async def test_an_address_that_always_redirects_recovers_from_maintenance(tab):
    await tab.open("/#/alias")
    await tab.check_updates()
    await tab.change(maintenance=True)
    await tab.page.wait_for_selector("html[data-tidegate-stopped]")
    await tab.wait_for_retries("/alias")
    await tab.change(maintenance=False)
    await tab.check_updates()


@pytest.mark.parametrize("framework", [pytest.param("django", marks=pytest.mark.matrix), "flask"])
async def test_a_page_that_moves_during_a_long_maintenance_recovers(tab):
    await tab.start_maintenance()
    await tab.change(maintenance=False, moved="/")
    await tab.end_pause()
    await tab.check_updates()


@pytest.mark.parametrize("framework", ["flask"])
async def test_a_page_follows_its_redirect_once_more_in_each_outage(tab):
    await tab.start_maintenance()
    redirects = []
    tab.page.on("request", lambda request: redirects.append(request.redirected_from))
    await tab.end_pause()
    await eventually(lambda: any(redirects), 60)
    await tab.wait_for_silence()
    assert await tab.page.evaluate("pauses.size") == 0

    await tab.change(maintenance=False)
    await tab.page.evaluate(SHOW_TAB)
    await tab.check_updates()
    await tab.change(maintenance=True)
    await tab.page.wait_for_selector("html[data-tidegate-stopped]")
    await tab.page.wait_for_function("pauses.size")


@pytest.mark.parametrize("framework", ["flask"])
async def test_a_route_that_moves_during_maintenance_recovers(tab):
    await tab.start_maintenance()
    await tab.change(maintenance=False, moved="/live/")
    await tab.page.evaluate(SHOW_TAB)
    await expect(tab.page.locator("main")).to_have_text("Welcome 4", timeout=60_000)
    await tab.wait_for_silence()
    await tab.end_pause()
    await tab.check_updates()


@pytest.mark.parametrize("framework", ["flask"])
async def test_a_hidden_page_checks_after_its_pause_only_when_shown(tab):
    await tab.start_maintenance()
    await tab.page.evaluate(HIDE_TAB)
    await tab.change(maintenance=False, moved="/")
    await tab.end_pause()
    await tab.wait_for_silence()
    assert await tab.page.inner_text("main") == "Welcome 2"
    await tab.page.evaluate(SHOW_TAB)
    await tab.check_updates()


@pytest.mark.parametrize("framework", ["flask"])
async def test_a_page_that_is_gone_after_its_pause_stops_checking(tab):
    await tab.start_maintenance()
    await tab.page.route(f"{tab.server}/", lambda route: route.fulfill(status=404))
    await tab.end_pause()
    await tab.wait_for_silence()


@pytest.mark.parametrize("framework", ["flask"])
async def test_a_public_page_does_not_retry_a_route_that_has_never_worked(tab):
    await tab.change(public=["/"])
    await tab.page.clock.install()
    await tab.page.goto(tab.server)
    await tab.page.wait_for_selector("html[data-tidegate-stopped]")
    await tab.wait_for_silence()
    paths = []
    tab.page.on("request", lambda request: paths.append(httpx.URL(request.url).path))
    await tab.page.clock.fast_forward("30:00")
    await tab.wait_for_silence()
    assert "/login" not in paths
