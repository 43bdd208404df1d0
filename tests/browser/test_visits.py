"""A visit renders once if it can, never ends stale, and does not refresh itself."""

import asyncio
import random
import uuid
from contextlib import ExitStack, asynccontextmanager

import httpx
import pytest
from playwright.async_api import expect

from tests.live.helpers import sync_url
from tests.live.idle_site import serve_site
from tests.support.nats_servers import nats_server
from tests.support.ports import free_port
from tests.support.redis_servers import redis_server
from tests.support.servers import eventually

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]

TIMEOUT_MS = 60_000
MARGIN = 1.5
"""Seconds, a little over the time for which a channel must be quiet before a visit."""
BROKERS = [
    "memory",
    "sqlite",
    "postgres",
    "redis",
    pytest.param("nats", marks=pytest.mark.backends),
]
RECORD_EVENTS = """events = [];
    for (const type of ["before-refresh", "refresh"]) {
      document.addEventListener(`tidegate:${type}`, () => events.push(type));
    }"""


class Site:
    """A server that can restart, and the browser's tabs."""

    def __init__(self, context, folder):
        self.context, self.folder, self.port = context, folder, free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.process = ExitStack()

    def start(self, framework, **env):
        self.framework, self.env = framework, env
        self.server = self.process.enter_context(
            serve_site(framework, self.folder, self.port, **env)
        )

    def restart(self):
        self.server.process.kill()
        self.process.close()
        self.start(self.framework, **self.env)

    async def do(self, action, name):
        async with httpx.AsyncClient(timeout=60) as client:
            return (await client.get(f"{self.url}/do/{action}/{name}")).raise_for_status().text

    async def count_renders(self, name):
        return int(await self.do("renders", name))

    async def wait_until_quiet(self, name):
        """Wait until the broker has stored the channel's events, and they are old enough."""
        has_events = (self.folder / name).exists()
        async with httpx.AsyncClient(timeout=60) as client, asyncio.timeout(120):
            while True:
                poll = await client.get(f"{self.url}/live/{name}?tidegate_poll=1&tidegate_quiet=1")
                quiet_ms = int(poll.headers.get("tidegate-quiet", "0 0").split()[1])
                if quiet_ms > 1000 * MARGIN and not (has_events and '"position":""' in poll.text):
                    return
                await asyncio.sleep(0.2)

    async def open(self, name, query="", page=None):
        page = page or await self.context.new_page()
        await page.goto(f"{self.url}/pages/{name}{query}")
        await page.wait_for_function("events.includes('refresh')")
        return page

    async def shows_current(self, page, name):
        file = self.folder / name
        number = file.stat().st_size if file.exists() else 0
        await expect(page.locator("h1")).to_have_text(str(number), timeout=TIMEOUT_MS)


@pytest.fixture
async def site(page, tmp_path):
    page.context.set_default_timeout(TIMEOUT_MS)
    await page.context.add_init_script(RECORD_EVENTS)
    site = Site(page.context, tmp_path)
    with site.process:
        yield site
        for tab in page.context.pages:
            await tab.close()


@pytest.fixture
def broker(request):
    """Yield the site's settings, and the faults of its broker by name."""
    if request.param == "postgres":
        url = sync_url(request.getfixturevalue("postgres_url"))
        yield {"DATABASE": url.render_as_string(hide_password=False)}, {}
    elif request.param == "redis":
        with redis_server() as redis:
            faults = {"flush": lambda: redis.command("FLUSHALL"), "restart broker": redis.restart}
            yield {"BROKER": redis.url}, faults
    elif request.param == "nats":
        with nats_server() as nats:
            yield {"BROKER": nats.url}, {"restart broker": nats.restart}
    else:
        yield {"BROKER": "memory:"} if request.param == "memory" else {}, {}


async def check_renders_once(site):
    for name, has_events in ("unused", False), ("used", True):
        if has_events:
            await site.do("write", name)
        await site.wait_until_quiet(name)
        page = await site.open(name)
        assert await page.evaluate("events") == ["before-refresh", "refresh"]
        assert await site.count_renders(name) == 1
        await site.do("write", name)
        await site.shows_current(page, name)


@pytest.mark.parametrize("framework", ["django-wsgi", "django-asgi", "flask", "litestar"])
async def test_a_quiet_visit_renders_once(site, framework):
    site.start(framework)
    await check_renders_once(site)


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
async def test_each_broker_reports_quiet_channels(site, broker):
    site.start("fastapi", **broker[0])
    await check_renders_once(site)


async def test_a_skipped_refresh_starts_the_timer_and_can_be_postponed(site):
    site.start("fastapi")
    await site.context.add_init_script(
        "document.addEventListener('tidegate:before-refresh', (event) => event.preventDefault(), "
        "{ once: true })"
    )
    await site.wait_until_quiet("a")
    page = await site.open("a", "?every=1")
    assert (await page.evaluate("events"))[:3] == ["before-refresh", "before-refresh", "refresh"]
    (site.folder / "a").write_text("no event")
    await site.shows_current(page, "a")


async def test_a_cached_page_and_back_refresh(site):
    site.start("fastapi")
    await site.wait_until_quiet("a")
    page = await site.open("a")
    await page.goto(f"{site.url}/healthz")
    (site.folder / "a").write_text("no event")
    await page.go_back()
    await site.shows_current(page, "a")

    html = await (await site.context.request.get(page.url)).text()
    (site.folder / "a").write_text("no event again")
    await asyncio.sleep(MARGIN)
    page = await site.context.new_page()
    await page.route(
        "**/pages/a", lambda route: route.fulfill(body=html, content_type="text/html"), times=1
    )
    await site.shows_current(await site.open("a", page=page), "a")


class Visit:
    """A visit that pauses in its view, on the way to the browser, and before its stream."""

    def __init__(self, site, page):
        self.site, self.page, self.name = site, page, uuid.uuid4().hex
        self.steps = {step: asyncio.Event() for step in ("rendered", "deliver", "asked", "open")}

    @asynccontextmanager
    async def in_view(self):
        await self.page.route("**/pages/*", self._hold_page, times=1)
        await self.page.route(f"**/live/{self.name}?*", self._hold_stream, times=1)
        held = self.site.folder / f"{self.name}.held"
        held.with_suffix(".hold").touch()
        url = f"{self.site.url}/pages/{self.name}"
        await self.page.evaluate("url => { setTimeout(() => { location.href = url }) }", url)
        await eventually(held.exists, 60)
        yield
        held.unlink()
        await self.steps["rendered"].wait()

    async def _hold_page(self, route):
        response = await route.fetch()
        body = await response.body()
        self.steps["rendered"].set()
        await self.steps["deliver"].wait()
        await route.fulfill(body=body, content_type="text/html")

    async def _hold_stream(self, route):
        self.steps["asked"].set()
        await self.steps["open"].wait()
        await route.continue_()


@pytest.mark.parametrize("broker", BROKERS, indirect=True)
@pytest.mark.parametrize("rounds", [1, pytest.param(8, marks=pytest.mark.long)])
async def test_no_commit_before_the_stream_opens_is_missed(site, broker, rounds):
    """pytest's seed chooses the moments. Each fault follows the commits in the views."""
    settings, faults = broker
    rng = random.Random(random.getrandbits(32))
    site.start(rng.choice(["flask", "fastapi"]), **settings)
    faults = faults | {"none": bool, "restart": site.restart, "remove history": bool}
    for fault in rounds * rng.sample(sorted(faults), len(faults)):
        visits = {}
        for moment in "view", "network", "script":
            visits[moment] = visit = Visit(site, await site.context.new_page())
            if rng.random() < 0.5:
                await site.do("write", visit.name)
        await asyncio.gather(*(site.wait_until_quiet(visit.name) for visit in visits.values()))

        async def commit(visit):
            await asyncio.sleep(rng.uniform(0, 0.5))
            await site.do("write", visit.name)

        for moment, visit in visits.items():
            async with visit.in_view():
                if moment == "view":
                    await commit(visit)
        await commit(visits["network"])
        await site.wait_until_quiet(visits["view"].name)
        if fault == "remove history":
            for visit in visits.values():
                await site.do("remove", visit.name)
        faults[fault]()
        await asyncio.sleep(rng.choice([0, 2 * MARGIN]))
        for moment, visit in visits.items():
            visit.steps["deliver"].set()
            await visit.steps["asked"].wait()
            if moment == "script":
                await commit(visit)
                await asyncio.sleep(rng.uniform(0, 2 * MARGIN))
            visit.steps["open"].set()
        for visit in visits.values():
            await site.shows_current(visit.page, visit.name)
            await visit.page.close()


@pytest.mark.parametrize("framework", ["django-wsgi", "django-asgi", "flask", "fastapi"])
async def test_two_tabs_that_count_their_visits_slow_down(site, framework):
    site.start(framework)
    tabs = [await site.open("a", "?count") for _ in range(2)]
    await eventually(lambda: "A refresh of /pages/" in site.server.output, 60)
    async with asyncio.timeout(90):
        while True:
            before = await site.count_renders("a")
            await asyncio.sleep(4)  # longer than a poll and the usual pause
            if await site.count_renders("a") == before:
                break
    assert before <= 12 + 2 * 4  # each tab may have paused for 2, 4, 8 and 16 s
    # An ordinary write still refreshes both.
    await site.do("write", "a")
    for tab in tabs:
        await tab.wait_for_function(f"Number(document.querySelector('h1').innerText) > {before}")
