"""A redirected tab stays away from the login page, and recovers when the redirect ends."""

import sys
from contextlib import ExitStack, chdir
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.support.redis_servers import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

KEEP_SHOWING_TAB = "setInterval(() => document.dispatchEvent(new Event('visibilitychange')), 1500)"
FOLLOW = """async (url) => {
  const { follow } = await import("/live/client.js");
  window.follower = follow(url, { load() {} });
}"""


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
