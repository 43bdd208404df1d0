"""Jinja's {% live %} from the commit to the page: forms, events and the manual's widget recipes."""

import shutil
import sys
import uuid
from contextlib import chdir
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.support.manual import ROOT, fences
from tests.support.ports import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

TIMEOUT_MS = 60_000
RECIPES = {
    fence.name: fence.text
    for page in ("docs/guides/live-pages.md", "docs/reference/live-blocks.md")
    for fence in fences(ROOT / page)
}
TEMPLATES = {
    "form": """{% if not hidden %}{% live %}<h1>{{ rows|length }}</h1><form onsubmit="return false">
        {% for row in rows + [""] %}<p><input name="f-{{ loop.index }}-name" value="{{ row }}">
        <input type="hidden" name="f-{{ loop.index }}-id" value="{{ row }}"></p>{% endfor %}
        <button>Save</button><input type="reset"></form>{% endlive %}{% endif %}""",
    "routes": """{% live %}<h1>{{ rows|length }}</h1>{% endlive %}{% include "other.html" %}""",
    "other": """{% live url="/lists/" ~ name ~ "-other/live" %}<p></p>{% endlive %}""",
    "datatables": """{% live %}<h1>{{ rows|length }}</h1><table id="books" data-page-length="2">
        <thead><tr><th>Title</th></tr></thead><tbody>
        {% for row in rows %}<tr id="book-{{ row[0] }}"><td>{{ row }}</td></tr>
        {% endfor %}</tbody></table>{% endlive %}
        <script src="/static/jquery/dist/jquery.js"></script>
        <script src="/static/datatables.net/js/dataTables.js"></script>""",
    "masonry": """{% live %}<div id="cards" data-masonry="{}" style="width: 200px">
        {% for title, lines in rows %}<div style="width: 100px; line-height: 20px">
        <b>{{ title }}</b>{% for n in range(lines) %}<br>{{ n }}{% endfor %}</div>{% endfor %}
        </div>{% endlive %}<script src="/static/masonry-layout/dist/masonry.pkgd.js"></script>""",
    "chart": """{% live %}<script type="application/json" id="totals">{{ rows|tojson }}</script>
        {% endlive %}<p id="chart"></p>
        <script>const drawChart = (totals) => { chart.textContent = totals.join("+") }</script>""",
}


@pytest.fixture(scope="module")
def url(request, tmp_path_factory):
    framework = getattr(request, "param", "flask")
    folder, port = tmp_path_factory.mktemp(framework), free_port()
    for name, text in TEMPLATES.items():
        script = f"<script>{RECIPES.get(f'{name}.js', '')}</script>"
        (folder / f"{name}.html").write_text(f"<!doctype html><body>{text}{script}")
    (folder / "static").symlink_to(ROOT / "tests/interop/node_modules")
    program = shutil.copy(Path(__file__).with_name("jinja_site.py"), folder)
    command = sys.executable, program, framework, str(port)
    with chdir(folder), serve_command(*command, port=port) as served:
        yield str(served)


class Site:
    """A page, and a list of its own."""

    def __init__(self, page, url):
        self.page, self.url, self.name = page, url, uuid.uuid4().hex

    async def open(self, template, *rows):
        await self.page.add_init_script(
            "refreshes = 0; document.addEventListener('tidegate:refresh', () => refreshes++)"
        )
        await self.write(*rows)
        await self.page.goto(f"{self.url}/pages/{template}/{self.name}")
        await self.page.wait_for_function("refreshes")

    async def write(self, *rows, suffix="", **context):
        async with httpx.AsyncClient(base_url=self.url, timeout=60) as client:
            path = f"/lists/{self.name}{suffix}"
            (await client.post(path, json={"rows": rows, **context})).raise_for_status()

    async def shows(self, selector, *texts):
        await expect(self.page.locator(selector)).to_have_text(list(texts), timeout=TIMEOUT_MS)


@pytest.fixture
def site(page, url):
    errors = []
    page.set_default_timeout(TIMEOUT_MS)
    page.on("pageerror", errors.append)
    yield Site(page, url)
    assert errors == []


@pytest.mark.parametrize("url", ["flask", "fastapi"], indirect=True)
async def test_a_draft_waits_until_its_form_is_reset(page, site):
    read = "[...new FormData(document.forms[0]).values()]"
    await site.open("form", "Jam")
    await page.fill("[name=f-2-name]", "Milk")
    await page.click("button")
    await site.write("Jam", "Tea")
    await site.shows("h1:has(+ [data-tidegate-stale])", "2")
    assert await page.evaluate(read) == ["Jam", "Jam", "Milk", ""]
    await page.click("[type=reset]")
    await page.wait_for_selector("form:not([data-tidegate-stale])")
    assert await page.evaluate(read) == ["Jam", "Jam", "Tea", "Tea", "", ""]


@pytest.mark.backends
@pytest.mark.parametrize("url", ["fastapi"], indirect=True)
async def test_firefox(url, tmp_path):
    from tests.browser.firefox import open_in_firefox  # `make test` does not install its package

    site, read = Site(None, url), "[...new FormData(document.forms[0]).values()].join()"
    await site.write("Jam")
    async with open_in_firefox(f"{url}/pages/form/{site.name}", tmp_path) as tab:
        await tab.evaluate("document.forms[0]['f-2-name'].focus()")
        await tab.type("Mi")
        await site.write("Jam", "Tea")
        await tab.wait_for("form[data-tidegate-stale]")
        await tab.type("lk")
        assert await tab.evaluate("document.querySelector('h1').textContent") == "2"
        assert await tab.evaluate(read) == "Jam,Jam,Milk,"
        await tab.evaluate("document.forms[0].reset()")
        await tab.wait_for("form:not([data-tidegate-stale])")
        assert await tab.evaluate(read) == "Jam,Jam,Tea,Tea,,"


async def test_a_page_can_postpone_updates_but_not_the_loss_of_access(page, site):
    await site.open("form")
    await page.evaluate("""document.addEventListener("tidegate:before-refresh", (event) => {
        if (window.offers++ >= 0) event.preventDefault();
    }); offers = 0""")
    await site.write("Jam")
    await page.wait_for_function("offers > 1")
    assert await page.inner_text("h1") == "0"
    await page.evaluate("offers = -Infinity")
    await site.shows("h1", "1")

    await page.evaluate("offers = 0")
    await page.fill("[name=f-1-name]", "Milk")
    await site.write(hidden=True)
    await site.shows("h1, form")


@pytest.mark.parametrize("cause", [{"status": 404}, {"status": 403}, {"denied": True}], ids=str)
async def test_the_root_is_marked_while_updates_are_stopped(page, site, cause):
    await site.open("form")
    await site.write(**cause)
    await page.wait_for_selector("html[data-tidegate-stopped]")
    await site.write("Jam")
    await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    await site.shows("html:not([data-tidegate-stopped]) h1", "1")


async def test_a_write_without_an_event_appears_after_ten_minutes(page, site):
    await page.clock.install()
    await site.open("form")
    await site.write("Jam", quiet=True)
    await page.clock.fast_forward("10:01")
    await site.shows("h1", "1")


async def test_a_page_follows_each_of_its_routes(page, site):
    await site.write(suffix="-other")
    await site.open("routes")
    for rows in ["Jam"], ["Jam", "Tea"]:
        await site.write(*rows)
        await site.shows("h1", str(len(rows)))
    async with page.expect_request("**/pages/**"):
        await site.write(suffix="-other")


async def test_datatables_recipe(page, site):
    await site.open("datatables", "Elm", "Ash", "Cedar", "Birch")
    await page.click(".next")
    await site.write("Elder", "Cedar", "Birch", "Fir", "Oak")
    await site.shows("td", "Elder", "Fir")
    await page.click("th")
    await site.shows("td", "Oak", "Fir")
    await site.write("Cedar", "Oak", "Beech")
    await site.shows("td", "Oak", "Cedar")

    await page.fill(".dt-search input", "ee")
    await site.shows("td", "Beech")
    async with page.expect_request_finished(lambda request: "/pages/" in request.url):
        await site.write("Oak", "Beech", "Tree")
    await expect(page.locator(".dt-search input")).to_be_focused()
    await page.click("h1")
    await site.shows("td", "Tree", "Beech")


async def test_masonry_recipe(page, site):
    places = "`${[...cards.children].map(({ style }) => `${style.left} ${style.top}`)}`"
    await site.open("masonry", ["Ash", 0], ["Elm", 1], ["Fir", 0])
    await page.wait_for_function(f"{places} === '0px 0px,100px 0px,0px 20px'")
    await site.write(["Ash", 3], ["Elm", 1], ["Fir", 0], ["Oak", 0])
    await page.wait_for_function(f"{places} === '0px 0px,100px 0px,100px 40px,100px 60px'")


async def test_chart_recipe(site):
    await site.open("chart", 1, 2)
    await site.shows("#chart", "1+2")
    await site.write(1, 2, 5)
    await site.shows("#chart", "1+2+5")
