"""The {% live %} tag in Chromium. Every page has a strict Content Security Policy."""

import asyncio
import re
import shutil
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.django_live.conftest import create_project  # noqa: F401
from tests.django_live.project import SET_UP, log_in, post
from tests.support.manual import ROOT, fences
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command

# ruff: noqa: F811
pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(900)]

TIMEOUT_MS = 120_000
LEND = """
from catalog.models import BookInstance
BookInstance.objects.create(title="Walden", borrower_id=1)
"""
SET_HIDDEN = """value => {
    Object.defineProperty(document, "hidden", { value, configurable: true });
    document.dispatchEvent(new Event("visibilitychange"));
}"""
NGINX = """
daemon off; master_process off; pid nginx.pid; error_log stderr; events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server { listen 127.0.0.1:%d; location / { proxy_pass %s; } %s }
}
"""


class Tab:
    """A page, with its streams and its violations of the policy."""

    def __init__(self, page):
        self.page, self.streams, self.problems = page, [], []
        page.set_default_timeout(TIMEOUT_MS)
        page.on(
            "response", lambda response: "/live/?" in response.url and self.streams.append(response)
        )
        page.on("pageerror", self.problems.append)
        page.on(
            "console",
            lambda message: (
                re.search("Content Security|Trusted", message.text)
                and self.problems.append(message)
            ),
        )

    async def use_session(self, client):
        cookie = {"name": "sessionid", "value": client.cookies["sessionid"]}
        await self.page.context.add_cookies([cookie | {"url": str(client.base_url)}])

    async def shows(self, *texts, selector="li"):
        await expect(self.page.locator(selector)).to_have_text(list(texts), timeout=TIMEOUT_MS)


async def lend(client, title, to):
    return await asyncio.to_thread(post, client, "/lend", title=title, to=to)


@contextmanager
def serve_behind_nginx(project, stream_port):
    guide = Path(__file__).parents[2] / "docs/guides/wsgi.md"
    (location,) = (fence.text for fence in fences(guide) if fence.language == "nginx")
    port = free_port()
    with project.serve("wsgi") as site:
        config = Path("nginx.conf").resolve()
        config.write_text(NGINX % (port, site, location.replace("8765", str(stream_port))))
        command = [shutil.which("nginx") or "/usr/sbin/nginx", "-p", ".", "-e", "stderr"]
        with serve_command(*command, "-c", str(config), port=port, alive="/login") as url:
            yield url


@pytest.mark.parametrize(
    ("server", "database"),
    [
        ("runserver", "sqlite"),
        ("asgi", "postgres"),
        pytest.param("tidegate", "postgres", marks=pytest.mark.backends),
        pytest.param("asgi", "mariadb", marks=pytest.mark.backends),
        pytest.param("runserver", "postgres", marks=pytest.mark.long),
        pytest.param("asgi", "sqlite", marks=pytest.mark.long),
        pytest.param("tidegate", "sqlite", marks=pytest.mark.long),
    ],
)
async def test_the_page_ends_equal_to_the_database(page, create_project, server, database):
    project, tab, port = create_project(database), Tab(page), free_port()
    project.set_up()
    with ExitStack() as stack:
        url = worker = stack.enter_context(project.serve(server, port=port))
        if server == "tidegate":
            url = stack.enter_context(serve_behind_nginx(project, port))
        ada, bob = (stack.enter_context(log_in(url, name)) for name in ("ada", "bob"))
        await tab.use_session(ada)

        # Commits after the queries of the first load and of the first refresh.
        titles = ["Emma", "<b>Dune</b>"]

        async def overtake(route):
            response = await route.fetch(timeout=TIMEOUT_MS)
            await lend(bob, titles.pop(), "ada")
            await route.fulfill(response=response)

        await page.route(f"{url}/", overtake, times=2)
        await page.goto(url)
        await expect(page.locator("li")).to_have_count(2, timeout=TIMEOUT_MS)
        assert set(await page.locator("li").all_inner_texts()) == {"Emma", "<b>Dune</b>"}

        # A rollback and a change of owner.
        assert await lend(bob, "Reference", "ada") == 409
        await lend(bob, "<b>Dune</b>", "bob")
        await tab.shows("Emma")
        assert [stream.status for stream in tab.streams] == [200]

        async with page.expect_event("requestfailed", lambda request: "/live/?" in request.url):
            await page.evaluate(SET_HIDDEN, True)
        await lend(bob, "Ivanhoe", "ada")
        await page.evaluate(SET_HIDDEN, False)
        await tab.shows("Emma", "Ivanhoe")
        await lend(bob, "Ivanhoe", "bob")

        await page.context.set_offline(True)
        await lend(bob, "Ulysses", "ada")
        await page.context.set_offline(False)
        await tab.shows("Emma", "Ulysses")

        worker.process.kill()
        await asyncio.to_thread(project.execute, LEND)
        await asyncio.to_thread(stack.enter_context, project.serve(server, port=port))
        await tab.shows("Emma", "Ulysses", "Walden")
        await lend(bob, "Emma", "nobody")
        await tab.shows("Ulysses", "Walden")

        own = tab.streams[0].url
        assert "user%3A1" in own
        assert (await page.request.get(own.replace("user%3A1", "user%3A2"))).status == 403
        assert bob.get(own).status_code == 403
        assert tab.problems == []
        await page.close()


async def test_blocks_keep_input_and_follow_the_session(page, create_project):
    project, tab = create_project("sqlite"), Tab(page)
    project.env["DJANGO_SETTINGS_MODULE"] = "edge.settings"
    project.configure('TIDEGATE = {"MAX_AGE": 2, "DATABASES": ["default"]}')
    project.set_up()
    with project.serve("asgi") as url, log_in(url, "ada") as ada, log_in(url, "bob") as bob:
        await tab.use_session(ada)
        for title in ("Emma", "Walden"):
            await lend(bob, title, "ada")
        await page.goto(f"{url}/desk")
        await eventually(lambda: tab.streams, 120)
        assert tab.streams[0].url.count("signed=") == 3

        row = page.locator("tr", has_text="Emma")
        await row.locator("textarea").fill("ill")
        await row.locator("[name=urgent]").check()
        await row.locator("select").select_option("2")
        await row.locator("summary").click()
        await row.get_by_label("Note").fill("helo")
        await page.keyboard.press("ArrowLeft")

        # A row appears above the input, and the one below it goes.
        await lend(bob, "Dune", "ada")
        await tab.shows("3 for ada", selector="h1")
        await lend(bob, "Walden", "bob")
        await tab.shows("Dune", "Emma", selector="th")
        await tab.shows("Emma")  # blocks in a loop can empty, but the loop itself is static
        await page.keyboard.type("l")
        read = "form => [...new FormData(form).values()].slice(2)"
        assert await row.locator("form").evaluate(read) == ["hello", "ill", "on", "2"]
        assert await page.locator("form").first.evaluate(read) == ["", "none", "1"]
        await tab.shows("More2", selector="details[open]")

        # The signatures of the first load expire after two streams.
        count = len(tab.streams)
        await eventually(
            lambda: [response.status for response in tab.streams[count:]].count(200) >= 3, 120
        )
        await lend(bob, "Ivanhoe", "ada")
        await tab.shows("Dune", "Emma", "Ivanhoe", selector="th")
        await tab.shows("2", selector="#static")

        # A login in another tab, then a logout.
        with log_in(url, "bob") as second:
            await tab.use_session(second)
            await tab.shows("Walden", selector="th")
            await lend(bob, "Dune", "bob")
            await tab.shows("Dune", "Walden", selector="th")
            await page.evaluate(
                "document.addEventListener('tidegate:stop', () => { document.title = 'stopped' })"
            )
            post(second, "/logout")
        await tab.shows("0 for AnonymousUser", selector="h1")
        await expect(page).to_have_title("stopped", timeout=TIMEOUT_MS)
        assert tab.problems == []
        await page.close()


async def test_the_page_recovers_from_bad_responses(page, create_project):
    project, tab = create_project("sqlite"), Tab(page)
    project.env["DJANGO_SETTINGS_MODULE"] = "edge.settings"
    project.set_up()
    with project.serve("runserver") as url, log_in(url, "ada") as ada:
        await tab.use_session(ada)
        for title in ("Dune", "Emma"):
            await lend(ada, title, "ada")
        desk, stream = f"{url}/desk", re.compile(r"/live/\?")
        whole = await (await page.goto(desk)).text()

        async def reconnect_with(targets, response):
            """Send the response until the page has requested it more than once."""
            served = []

            async def respond(route):
                served.append(route)
                await route.fulfill(**response)

            await page.evaluate(SET_HIDDEN, True)
            for target in targets:
                await page.route(target, respond)
            await page.evaluate(SET_HIDDEN, False)
            await eventually(lambda: len(served) > len(targets), 120)
            await page.unroute_all(behavior="wait")

        html = {"content_type": "text/html"}
        cases = {
            "killed after the headers": ([desk], html),
            "killed before the blocks": ([desk], html | {"body": whole.partition("<h1>")[0]}),
            "killed in the stream's headers": ([stream], {}),
            "no backend behind the proxy": ([desk, stream], html | {"status": 404}),
            "under maintenance": ([desk, stream], html | {"body": "Back soon"}),
        }
        for title, (targets, response) in cases.items():
            await reconnect_with(targets, response)
            await lend(ada, title, "ada")
            await tab.shows("Dune", "Emma", title, selector="th")
            await tab.shows("Dune", "Emma")
            await lend(ada, title, "nobody")

        # The channels stay the same, and no event follows.
        await tab.shows("Dune", "Emma", selector="th")
        await page.evaluate(SET_HIDDEN, True)
        truncated = html | {"body": whole.partition("<ol>")[0]}
        await page.route(desk, lambda route: route.fulfill(**truncated), times=1)
        async with page.expect_response(
            lambda reply: reply.url == desk and "date" in reply.headers
        ):
            await page.evaluate(SET_HIDDEN, False)
        await tab.shows("Dune", "Emma")
        assert tab.problems == []
        await page.close()


async def test_the_example(page, create_project):
    project, tab = create_project("sqlite"), Tab(page)
    ignore = shutil.ignore_patterns("*.db*", "__pycache__")
    shutil.copytree(ROOT / "examples/django_orders", ".", ignore=ignore, dirs_exist_ok=True)
    project.env["DJANGO_SETTINGS_MODULE"] = "shop.settings"
    project.execute(SET_UP)
    with project.serve("runserver") as url, log_in(url, "ada") as ada:
        await tab.use_session(ada)
        await page.goto(url)
        second = Tab(await page.context.new_page())
        await second.page.goto(url)
        for item, message in (("rope", ""), ("anchor", "Sold out."), ("<b>chart</b>", "")):
            await second.page.get_by_label("Item").fill(item)
            async with second.page.expect_navigation():
                await second.page.get_by_role("button").click()
            await second.shows(message, selector="output")
        await tab.shows("rope", "<b>chart</b>")
