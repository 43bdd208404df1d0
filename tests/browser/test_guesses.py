"""The block script's heuristics never stop an update silently, and have no false positives."""

import re
import shutil
import sys
import uuid
from contextlib import chdir
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.support.manual import ROOT, fences
from tests.support.redis_servers import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

TIMEOUT_MS = 60_000
HTMX = {2: "/static/htmx2/dist/htmx.js", 4: "/static/htmx.org/dist/htmx.js"}
RECIPES = {fence.name: fence.text for fence in fences(ROOT / "docs/guides/live-pages.md")}
FIELDS = """<b>{{ row.title }}</b><input type="hidden" name="number" value="{{ row.number }}">
<input name="title" id="title-{{ row.number }}" value="{{ row.value }}"
  {% if row.error == "is-invalid" %}class="is-invalid"{% endif %}>
{% if row.error %}<em class="{{ row.error }}-message">Too bad</em>{% endif %}"""
ROWS = '{% for row in rows %}<li id="row-{{ row.number }}"><b>{{ row.title }}</b></li>{% endfor %}'
COUNTER = "{% live desk %}<h1>{{ rows|length }}</h1>{% endlive %}"
PARTIALS = {
    "fields": FIELDS,
    "form": '<form id="form-{{ row.number }}">{% include "fields.html" %}</form>',
    "forms": """{% live desk %}{% for row in rows %}{% include "form.html" %}{% endfor %}
        {% endlive %}""",
    "first": """{% live desk %}{% with row=rows.0 %}{% include "fields.html" %}{% endwith %}
        {% endlive %}""",
    "rows": ROWS,
    "tagged": '{% live desk %}{% include "rows.html" %}{% endlive %}',
    "panel": "{% live desk %}<p>Panel</p>{% endlive %}",
    "text": "Details",
    "load_more": f"<!doctype html><body>{RECIPES['load_more.html']}",
}
PAGES = {
    "editor": COUNTER + '<div id="list">{% include "forms.html" %}</div>',
    "enclosing": COUNTER + '<form id="form-1">{% include "first.html" %}</form>',
    "around": '<input><ul id="list">{% include "tagged.html" %}</ul><aside></aside>',
    "inside": """<input>{% live desk %}<ul id="list">{% include "rows.html" %}</ul>
        <div id="more"><button>More</button></div>{% endlive %}<aside></aside>""",
    "footer": '<ul id="list">{% include "tagged.html" %}<li id="row-0"><b>Sum</b></li></ul>',
    "lazy": """{% live desk %}{% for row in rows %}<b>{{ row.title }}</b>
        {% if row.title == "lazy" %}<i hx-get="/healthz"></i>{% endif %}{% endfor %}
        {% endlive %}""",
    "broken": COUNTER + "<p>{% live desk %}</p><p>{% endlive %}</p>",
}
COUNT_REFRESHES = "refreshes = 0; document.addEventListener('tidegate:refresh', () => refreshes++)"


def in_full_runs(*values):
    return pytest.param(*values, marks=pytest.mark.long)


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    folder = tmp_path_factory.mktemp("desk")
    port = free_port()
    for name, text in PARTIALS.items():
        (folder / f"{name}.html").write_text(text)
    for name, text in PAGES.items():
        (folder / f"{name}.html").write_text(f"<!doctype html><body>{text}</body>")
    (folder / "load_more.py").write_text(RECIPES["load_more.py"])
    (folder / "node_modules").symlink_to(ROOT / "tests/interop/node_modules")
    script = shutil.copy(Path(__file__).with_name("htmx_site.py"), folder)
    with chdir(folder), serve_command(sys.executable, script, str(port), port=port) as served:
        yield str(served)


class Desk:
    """A page, and tickets of its own."""

    def __init__(self, page, server):
        self.page = page
        self.server = server
        self.url = f"{server}/{uuid.uuid4().hex}"
        self.warnings = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", self._note_message)
        page.on("pageerror", lambda error: self.warnings.append(str(error)))

    def _note_message(self, message):
        if message.text.startswith("Tidegate:"):
            self.warnings.append(message.text)

    async def open(self, template, *, htmx=2):
        await self.change({1: "ash", 2: "elm", 3: "aspen"})
        await self.visit(f"{self.url}/{template}", htmx)

    async def visit(self, url, htmx):
        await self.page.add_init_script(COUNT_REFRESHES)
        await self.page.goto(url)
        if htmx:
            await self.page.add_script_tag(url=HTMX[htmx])
        await self.page.wait_for_function("refreshes")

    async def change(self, titles, query=""):
        async with httpx.AsyncClient(timeout=60) as client:
            (await client.post(f"{self.url}/change{query}", data=titles)).raise_for_status()

    async def swap(self, path, target, *, swap="innerHTML", source="body", **values):
        """Have htmx send a GET or, with `values`, a POST."""
        context = {"target": target, "swap": swap, "source": source, "values": values}
        await self.page.evaluate(
            "([verb, path, context]) => htmx.ajax(verb, path, context)",
            ["POST" if values else "GET", path, context],
        )

    async def shows(self, *texts, selector="b"):
        await expect(self.page.locator(selector)).to_have_text(list(texts), timeout=TIMEOUT_MS)

    async def has_status(self, status):
        root = self.page.locator("html")
        await expect(root).to_have_attribute("data-tidegate-status", status, timeout=TIMEOUT_MS)

    async def has_stale_forms(self, count):
        stale = self.page.locator("form[data-tidegate-stale]")
        await expect(stale).to_have_count(count, timeout=TIMEOUT_MS)

    def take_warning(self):
        (warning,) = self.warnings
        self.warnings.clear()
        return warning


@pytest.fixture
def desk(page, url):
    desk = Desk(page, url)
    yield desk
    assert desk.warnings == []


SWAPS = {
    "list": ("?partial=forms", "#list", "innerHTML"),
    "form": ("?partial=form", "#form-1", "outerHTML"),
    "fields": ("?partial=fields", "#form-1", "innerHTML"),
}
each_swap = pytest.mark.parametrize("kind", ["list", *map(in_full_runs, ["form", "fields"])])


async def submit(desk, kind, title, error="note"):
    query, target, swap = SWAPS[kind]
    await desk.swap(f"{query}&error={error}", target, swap=swap, number=1, title=title)


@each_swap
async def test_a_saved_form_keeps_updating(desk, page, kind):
    await desk.open("editor")
    await desk.change({2: "fir"}, "?quietly")
    await submit(desk, kind, "oak")
    await desk.change({3: "yew"}, "?quietly")
    # No event follows the save, so the page has to ask by itself.
    await page.wait_for_function("refreshes > 1")
    await desk.change({1: "pine"})
    await desk.shows("pine", "fir", "yew")
    assert await page.input_value("#title-1") == "pine"
    await desk.has_stale_forms(0)


@each_swap
async def test_a_rejected_form_is_held_whole_until_it_is_reset(desk, page, kind):
    await desk.open("editor")
    await submit(desk, kind, "bad oak")
    await page.wait_for_function("refreshes > 1")
    await submit(desk, kind, "bad oak")  # the same values as the held form's
    await desk.change({1: "pine", 2: "fir"})
    await desk.shows("ash", "fir", "aspen")
    await desk.has_stale_forms(1)
    await desk.shows("Too bad", selector="em")
    assert await page.input_value("#title-1") == "bad oak"

    await page.evaluate("document.forms[0].reset()")
    await desk.shows("pine", "fir", "aspen")
    await desk.shows(selector="em")
    assert await page.input_value("#title-1") == "pine"


@pytest.mark.long
async def test_error_markup_holds_a_form_although_its_values_are_returned(desk, page):
    await desk.open("editor")
    await submit(desk, "list", "bad oak", error="is-invalid")
    await desk.change({1: "bad oak", 2: "fir"})
    await desk.shows("ash", "fir", "aspen")
    await desk.shows("Too bad", selector="em")
    await desk.has_stale_forms(1)
    await submit(desk, "list", "oak")
    await desk.change({3: "yew"})
    await desk.shows("oak", "fir", "yew")
    await desk.has_stale_forms(0)


@pytest.mark.long
async def test_a_rejected_form_around_a_block_keeps_its_messages(desk):
    await desk.open("enclosing")
    await desk.swap("?partial=first", "#form-1", number=1, title="bad oak")
    await desk.change({4: "fir"})
    await desk.shows("4", "Too bad", selector="h1, em")
    await desk.has_stale_forms(1)


@pytest.mark.parametrize("htmx", [2, in_full_runs(4)])
@pytest.mark.parametrize(
    ("template", "partial"),
    [in_full_runs("around", "rows"), in_full_runs("around", "tagged"), ("inside", "rows")],
)
async def test_a_search_outside_the_address_stays_live(desk, template, partial, htmx):
    await desk.open(template, htmx=htmx)
    await desk.swap(f"?partial={partial}&q=as", "#list", source="input")
    await desk.change({4: "fir", 5: "basswood"})
    await desk.shows("ash", "aspen", "basswood")
    await desk.swap(f"?partial={partial}&q=", "#list", source="input")
    await desk.change({4: "", 6: "oak"})  # a row that no refresh has sent yet
    await desk.shows("ash", "elm", "aspen", "basswood", "oak")


@pytest.mark.parametrize("path", ["other?partial=rows&q=as", "?always=rows&q=as"])
@pytest.mark.long
async def test_a_search_that_refreshes_cannot_request_causes_a_warning(desk, page, path):
    await desk.open("around")
    await desk.swap(path, "#list", source="input")
    await desk.change({4: "fir"})
    await expect(page.locator("#row-4")).to_be_attached(timeout=TIMEOUT_MS)
    await desk.has_status("live")
    assert "hx-push-url" in desk.take_warning()


@pytest.mark.long
async def test_a_search_that_pushes_another_url_causes_no_warning(desk, page):
    await desk.open("around")
    link = '<a hx-get="rows?q=as" hx-target="#list" hx-push-url="around?q=as">Search</a>'
    await page.locator("aside").evaluate("(aside, link) => aside.innerHTML = link", link)
    await page.evaluate("htmx.process(document.body)")
    await page.click("a")
    await page.wait_for_url("**q=as")
    await desk.change({4: "fir", 5: "basswood"})
    await desk.shows("ash", "aspen", "basswood")


@pytest.mark.long
async def test_a_button_that_writes_is_not_repeated(desk):
    await desk.open("inside")
    await desk.swap("?partial=rows&vote=1", "#list", source="button")
    for title in "fir", "oak":
        await desk.change({2: title})
        await desk.shows("ash+", title, "aspen")
    assert "vote=1" in desk.take_warning()


async def test_a_row_that_a_pushed_search_has_loaded_can_leave(desk, page):
    await desk.open("inside?q=none")
    await page.route("**/inside?q=as", lambda route: route.abort(), times=1)
    link = '<a hx-get="rows?q=as" hx-target="#list" hx-push-url="inside?q=as">Search</a>'
    await page.locator("aside").evaluate("(aside, link) => aside.innerHTML = link", link)
    await page.evaluate("htmx.process(document.body)")
    await page.click("a")
    await desk.shows("ash", "aspen")
    await desk.change({1: "fir"})
    await desk.shows("aspen")


async def test_other_swaps_are_no_search(desk):
    await desk.open("inside")
    await desk.swap("?partial=text&q=none", "aside")
    await desk.swap("?partial=text&q=none", "#more", source="button")
    await desk.swap("?partial=text&q=none", "#row-2")
    await desk.swap("?partial=text&q=none", "#list", swap="beforeend")
    await desk.change({4: "fir"})
    await desk.shows("ash", "aspen", "fir")


@pytest.mark.parametrize("htmx", [2, in_full_runs(4)])
async def test_the_guides_recipe_keeps_loaded_rows_live(desk, page, htmx):
    async def write(**data):
        async with httpx.AsyncClient(timeout=60) as client:
            (await client.post(f"{desk.server}/tickets/add", data=data)).raise_for_status()

    titles = [f"{htmx}-{number}" for number in range(70)]
    await write(title=titles)
    await desk.visit(f"{desk.server}/tickets", htmx)
    titles.reverse()
    for count in 40, 60:
        await page.click("button")
        await desk.shows(*titles[:count], selector="li")
        await write(title=f"new {count}", remove=titles.pop(count - 5))
        titles.insert(0, f"new {count}")
        await desk.shows(*titles[:count], selector="li")


@pytest.mark.parametrize("template", ["around", in_full_runs("inside")])
async def test_appended_rows_stay_and_cause_one_warning(desk, template):
    await desk.open(template)
    rows = '<li id="row-8"><b>oak</b></li><li id="row-9"><b>yew</b></li>'
    append = "(list, rows) => list.insertAdjacentHTML('beforeend', rows)"
    await desk.page.locator("#list").evaluate(append, rows)
    for title in "fir", "pine":
        await desk.change({1: title})
        await desk.shows(title, "elm", "aspen", "oak", "yew")
    assert "rows" in desk.take_warning()


async def test_a_footer_and_a_row_that_the_server_sends_too_cause_no_warning(desk, page):
    await desk.open("footer")
    await page.locator("#list").evaluate(
        "list => list.insertAdjacentHTML('beforeend', '<li class=hint>Drop here</li>')"
    )
    await desk.change({4: "fir"}, "?quietly")
    await desk.swap("?partial=rows&skip=3", "#row-3", swap="afterend")
    await desk.change({1: "oak"})
    await desk.shows("oak", "elm", "aspen", "fir", "Sum")


async def test_a_cached_refresh_is_applied_but_not_live(desk, page):
    await desk.open("around")
    await desk.change({1: "oak"}, "?quietly")
    stored = await page.request.get(page.url)
    await page.route(page.url, lambda route: route.fulfill(response=stored))
    await desk.change({1: "fir"})
    await desk.shows("oak", "elm", "aspen")
    await desk.has_status("reconnecting")
    await page.unroute(page.url)
    await desk.shows("fir", "elm", "aspen")
    await desk.has_status("live")
    assert "cache" in desk.take_warning()


@pytest.mark.long
async def test_an_etag_is_not_taken_for_a_cache(desk, page):
    await desk.open("etag/around")
    await desk.change({})
    await page.wait_for_function("refreshes > 1")
    await desk.has_status("live")


@pytest.mark.long
async def test_a_server_without_the_echo_header_is_not_taken_for_a_cache(desk, page):
    async def remove_echo(route):
        html = await (await route.fetch()).text()
        body = re.sub(r"(<!--tidegate-html [^>]*) \S*-->", r"\1-->", html)
        await route.fulfill(body=body, content_type="text/html")

    await desk.open("around")
    await page.route(page.url, remove_echo)
    await desk.change({1: "oak"})
    await desk.shows("oak", "elm", "aspen")
    await desk.has_status("live")


@pytest.mark.long
async def test_a_proxy_that_removes_the_echo_header_is_not_taken_for_a_cache(desk, page):
    async def remove_header(route):
        headers = dict(route.request.headers)
        del headers["tidegate-echo"]
        await route.continue_(headers=headers)

    await desk.open("around")
    await page.route(page.url, remove_header)
    await desk.change({1: "oak"})
    await desk.shows("oak", "elm", "aspen")
    await desk.has_status("live")


async def test_a_minifier_that_removes_comments_causes_a_warning(desk, page):
    async def minify(route):
        html = await (await route.fetch()).text()
        await route.fulfill(body=re.sub("<!--.*?-->", "", html), content_type="text/html")

    await desk.change({1: "ash"})
    await page.route("**/around", minify)
    async with page.expect_console_message(lambda message: "minifier" in message.text):
        await page.goto(f"{desk.url}/around")
    assert "comments" in desk.take_warning()


async def test_htmx_attributes_without_a_global_htmx_cause_one_warning(desk):
    await desk.open("lazy", htmx=None)
    await desk.change({1: "use hx-get=x"})
    await desk.shows("use hx-get=x", "elm", "aspen")
    assert desk.warnings == []
    await desk.change({2: "lazy", 3: "lazy"})
    await desk.shows("use hx-get=x", "lazy", "lazy")
    assert "window.htmx" in desk.take_warning()


@pytest.mark.long
async def test_a_block_that_splits_elements_causes_a_warning(desk):
    await desk.open("broken", htmx=None)
    assert "whole elements" in desk.take_warning()


@pytest.mark.long
async def test_a_block_that_only_a_partial_has_causes_a_warning(desk):
    await desk.open("around")
    await desk.swap("panel", "aside")
    await desk.change({1: "oak"})
    await desk.shows("oak", "elm", "aspen", "Panel", selector="b, p")
    assert "lacks it" in desk.take_warning()
