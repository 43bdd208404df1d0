"""Each usual pattern of htmx works in a block, or the page says that it does not.

The user acts, and a colleague then writes to the same record and to another. A test fails on any
warning that it has not asked for.
"""

import asyncio
import re
import sys
import time
import uuid
from contextlib import chdir
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.support.ports import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

TIMEOUT_MS = 60_000
STALE = "[data-tidegate-stale]"
UNDONE = "hx-push-url for a filter, or POST for an action"

# [[name]] includes a template, and ID is the task's primary key.
TEMPLATES = {
    "page": """<!doctype html><script src="/htmxVERSION.js"></script><body>[[controls]]
        <main>{% live desk.name %}<h1>{{ desk.version }}</h1> [[content]]{% endlive %}</main>""",
    "controls": "",
    "content": '<ul id="list">[[rows]]</ul>',
    "rows": "{% for task in tasks %}[[row]]{% endfor %}",
    "row": '<li id="task-ID">[[text]]</li>',
    "text": "<b>{{ task.title }}</b> is {{ task.state }} ",
    "error": '{% if task.error %}<em class="alert-danger">{{ task.error }}</em>{% endif %}',
}
RECORD = """
seen = { refresh: 0, stop: 0, swap: 0 };
const count = (type, name) => document.addEventListener(type, () => seen[name]++);
count("tidegate:refresh", "refresh");
count("tidegate:stop", "stop");
count("htmx:after:swap", "swap");
// A refresh can remove an element before it settles. That event does not reach the document.
document.addEventListener("htmx:afterSwap", ({ target }) => {
  target.addEventListener("htmx:afterSettle", () => seen.swap++, { once: true });
});
"""
# Elements with the class "own" show what no fresh render has, such as a progress bar.
COMPARE = """html => [document, new DOMParser().parseFromString(html, "text/html")].map((root) => {
  const main = root.querySelector("main").cloneNode(true);
  for (const own of main.querySelectorAll(".own")) own.remove();
  const describe = (element) => [
    element.localName, element.id, element.value, element.hasAttribute("data-tidegate-stale"),
    ...["hx-get", "hx-post"].map((name) => element.getAttribute(name)),
  ].join();
  const elements = [...main.querySelectorAll(":not(script)")];
  return [main.textContent.match(/\\S+/g), elements.map(describe)];
})"""


def in_full_runs(*values):
    return pytest.param(*values, marks=pytest.mark.long)


def each(name, variants, quick=()):
    """Run a test for each of the variants. Only the `quick` ones run outside full runs."""
    keys = [key if key in quick else in_full_runs(key) for key in variants]
    return pytest.mark.parametrize(name, keys)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    port = free_port()
    script = str(Path(__file__).with_name("pattern_site.py"))
    with (
        chdir(tmp_path_factory.mktemp("patterns")),
        serve_command(sys.executable, script, str(port), port=port) as served,
    ):
        yield str(served)


class Desk:
    """A page with tasks and templates of its own. Its tasks are ash, elm and aspen."""

    def __init__(self, page, client, htmx):
        self.page = page
        self.client = client
        self.htmx = htmx
        self.warnings = []
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", self._note_message)
        page.on("pageerror", lambda error: self.warnings.append(str(error)))

    def _note_message(self, message):
        if message.text.startswith("Tidegate:"):
            self.warnings.append(message.text)

    async def open(self, query="", **templates):
        templates = TEMPLATES | templates

        def expand(source):
            source = re.sub(r"\[\[(\w+)\]\]", lambda match: expand(templates[match[1]]), source)
            return source.replace("ID", "{{ task.id }}").replace("VERSION", str(self.htmx))

        sources = {name: expand(source) for name, source in templates.items()}
        (await self.client.post("create", data=sources)).raise_for_status()
        await self.page.add_init_script(RECORD)
        await self.page.goto(f"{self.client.base_url}page{query}")
        await self.page.wait_for_function("seen.refresh")

    async def swap(self, action):
        """Wait for the swap that the user's action causes."""
        count = await self.page.evaluate("seen.swap")
        await action
        await self.page.wait_for_function("count => seen.swap > count", arg=count)

    async def click(self, selector):
        await self.swap(self.page.click(selector))

    async def count(self, name):
        return (await self.client.get("count")).json()[name]

    async def write(self, key, do="save", **values):
        response = await self.client.post("other", data={"id": key, "do": do, **values})
        response.raise_for_status()

    async def catch_up(self):
        await self.shows(str(await self.count("version")), selector="h1")

    async def let_colleague_write(self, **values):
        """The colleague changes task 2, which the user works on, and task 3."""
        await self.write(2, **(values or {"state": "parked"}))
        await self.write(3, title=f"aspen {await self.count('version')}")
        await self.catch_up()

    async def shows(self, *texts, selector="b"):
        await expect(self.page.locator(selector)).to_have_text(list(texts), timeout=TIMEOUT_MS)

    async def has_marks(self, count):
        await expect(self.page.locator(STALE)).to_have_count(count, timeout=TIMEOUT_MS)

    async def is_fresh(self, query=""):
        """Wait until the block equals a fresh render, and has no stale mark."""
        deadline = time.monotonic() + TIMEOUT_MS / 1000
        while True:
            html = (await self.client.get(f"page{query}")).raise_for_status().text
            shown, fresh = await self.page.evaluate(COMPARE, html)
            if shown == fresh or time.monotonic() > deadline:
                break
            await asyncio.sleep(0.1)
        assert shown == fresh

    async def stays_fresh(self, query=""):
        await self.let_colleague_write()
        await self.is_fresh(query)

    def take_warning(self):
        (warning,) = self.warnings
        self.warnings.clear()
        return warning


@pytest.fixture(params=[2, in_full_runs(4)], ids=lambda version: f"htmx{version}")
async def desk(request, page, server):
    async with httpx.AsyncClient(base_url=f"{server}/{uuid.uuid4().hex}/", timeout=60) as client:
        desk = Desk(page, client, request.param)
        yield desk
    assert desk.warnings == []


# Editors


def build_editor(row, editor, *, swap="outerHTML", target="closest .task", **templates):
    """`row` and `editor` have %s for their content. Only a <form> sends its fields by itself."""
    aim = f'hx-target="{target}" hx-swap="{swap}"'
    buttons = f"""<button hx-post="other?do=save&id=ID&state={{{{ task.state }}}}-next"
        hx-swap="none">Advance</button>
        <button hx-get="other?show=editor&id=ID" {aim}>Edit</button>"""
    shown = "cells" if swap == "innerHTML" else "row"
    fields = f"""<input name="title" value="{{{{ task.title }}}}">
        <button type="button" hx-post="other?do=save&show={shown}&id=ID" hx-include="closest .task"
          {aim}>Save</button>
        <button type="button" hx-get="other?show={shown}&id=ID" {aim}>Cancel</button>"""
    cells = f"[[text]]{buttons}"
    return {"cells": cells, "row": row % cells, "editor": editor % fields, **templates}


ITEM = '<li id="task-ID" class="task">%s</li>'
TABLE_ROW = '<tr id="task-ID" class="task"><td>%s</td></tr>'
PLAIN_ROW = '<tr class="task"><td>%s</td></tr>'
CARD = '<div class="task">%s</div>'
FORM = '<form class="task">%s</form>'
SIGNED_FORM = '<form id="task-ID" class="task"><input type="hidden" name="key" value="ID">%s</form>'
TABLE = '<table><tbody id="list">[[rows]]</tbody></table>'
SINGLE = "{% with task=tasks.1 %}[[row]]{% endwith %}"
EDITORS = {
    "click to edit": build_editor(CARD, FORM, content="<section>[[rows]]</section>"),
    "single record": build_editor(CARD, FORM, content=SINGLE),
    "form in an item": build_editor(ITEM, "<form>%s</form>", swap="innerHTML"),
    "fields in an item": build_editor(ITEM, "%s", swap="innerHTML"),
    "row": build_editor(TABLE_ROW, TABLE_ROW, content=TABLE),
    "form for a form": build_editor(SIGNED_FORM, SIGNED_FORM),
    "row that loses its id": build_editor(TABLE_ROW, PLAIN_ROW, content=TABLE),
    "rows without ids": build_editor(PLAIN_ROW, PLAIN_ROW, content=TABLE),
}


async def open_editor(desk, variant):
    await desk.open(**EDITORS[variant])
    await desk.click("[hx-get$='editor&id=2']")
    await desk.page.fill("[name=title]", "oak")


@each("variant", EDITORS, quick=["click to edit", "row"])
async def test_an_editor_is_left_alone(desk, page, variant):
    await open_editor(desk, variant)
    editor = page.locator(".task:has([name=title])")
    html = await editor.inner_html()
    for state in "parked", "late":
        await desk.let_colleague_write(state=state)
        await desk.has_marks(1)
        assert await editor.inner_html() == html
        assert "elm" not in await page.inner_text("main")
    await page.keyboard.type("s")
    await desk.click("text=Save")
    await desk.is_fresh()
    assert "oaks is late" in await page.inner_text("main")
    await desk.stays_fresh()


@each("variant", EDITORS)
async def test_a_cancelled_editor_catches_up(desk, variant):
    await open_editor(desk, variant)
    await desk.let_colleague_write()
    await desk.click("text=Cancel")
    await desk.is_fresh()


# New, removed and moved rows

ADD = '<form hx-post="other?do=add&%s><input name="title"><button>Add</button></form>'
APPEND = ADD % 'show=row" hx-target="#list" hx-swap="beforeend"'
AROUND_LOOP = """<!doctype html><script src="/htmxVERSION.js"></script><body>[[controls]]<main>
    {% live desk.name %}<h1>{{ desk.version }}</h1>{% endlive %}
    <ul id="list">{% live desk.name %}[[rows]]{% endlive %}</ul></main>"""
ADDITIONS = {
    "appended": {"controls": APPEND},
    "appended behind the block": {"controls": APPEND, "page": AROUND_LOOP},
    "out of band": {
        "controls": ADD % 'show=extra" hx-swap="none"',
        "extra": '<ul hx-swap-oob="beforeend:#list">[[row]]</ul>',
        "page": AROUND_LOOP,
    },
    "whole list": {"controls": ADD % 'show=rows" hx-target="#list"'},
    "by event": {
        "controls": ADD % 'event=added" hx-swap="none"',
        "content": """<ul id="list" hx-get="other?show=rows" hx-trigger="added from:body">
            [[rows]]</ul>""",
    },
}


@pytest.mark.parametrize("first", ["swap", "refresh"])
@each("variant", ADDITIONS, quick=["appended behind the block"])
async def test_an_added_row_shows_once(desk, page, variant, first):
    swapped = asyncio.Event()

    async def delay_response(route):
        response = await route.fetch()
        await desk.catch_up()
        await route.fulfill(response=response)

    async def delay_refresh(route):
        await swapped.wait()
        await route.continue_()

    await desk.open(**ADDITIONS[variant])
    if first == "refresh":
        await page.route(re.compile("do=add"), delay_response)
    else:
        await page.route("**/page", delay_refresh)
    await page.fill("input", "oak")
    await desk.click("text=Add")
    swapped.set()
    await desk.is_fresh()
    await desk.write(4, do="delete")
    await desk.stays_fresh()


@pytest.mark.long
@pytest.mark.parametrize("swap", ["outerHTML", "outerHTML swap:200ms"], ids=["plain", "fading"])
async def test_delete_row(desk, page, swap):
    row = f"""<li id="task-ID">[[text]]<button hx-post="other?do=delete&id=ID" hx-confirm="Sure?"
        hx-target="closest li" hx-swap="{swap}">Delete</button></li>"""
    page.on("dialog", lambda dialog: dialog.accept())
    await desk.open(row=row)
    await page.click("#task-1 button")
    await desk.shows("elm", "aspen")
    await desk.stays_fresh()


@pytest.mark.long
async def test_bulk_update(desk, page):
    await desk.open(
        content="""<form hx-post="other?do=close&show=rows" hx-target="#list">
            <ul id="list">[[rows]]</ul><button>Close</button></form>""",
        row='<li id="task-ID"><input type="checkbox" name="ids" value="ID">[[text]]</li>',
    )
    await page.check("#task-1 input")
    await page.check("#task-2 input")
    await desk.click("button")
    await desk.stays_fresh()
    assert "ash is done" in await page.inner_text("main")


@pytest.mark.long
async def test_sortable(desk, page):
    await desk.open(
        content="""<form id="list" hx-post="other?do=sort&show=rows" hx-trigger="end">
            [[rows]]</form>""",
        row='<div><input type="hidden" name="ids" value="ID">[[text]]</div>',
    )
    drop = "list => { list.append(list.firstElementChild); list.dispatchEvent(new Event('end')) }"
    await desk.swap(page.locator("#list").evaluate(drop))
    await desk.stays_fresh()
    assert (await page.locator("b").all_inner_texts())[-1] == "ash"


SCROLL = '<li hx-get="other?show=more" hx-trigger="revealed" hx-swap="%s">&nbsp;</li>'
NEXT_ROWS = {
    "click to load": """<li><button hx-get="other?show=more" hx-target="closest li"
        hx-swap="outerHTML">More</button></li>""",
    "scroll, appending": SCROLL % "afterend",
    "scroll, replacing": SCROLL % "outerHTML",
}


@each("variant", NEXT_ROWS, quick=["scroll, replacing"])
async def test_loaded_rows_cause_their_own_warning(desk, page, variant):
    await desk.open(
        content=f"""<ul id="list">{{% for task in tasks|slice:":2" %}}[[row]]{{% endfor %}}
            {NEXT_ROWS[variant]}</ul>""",
        more='{% for task in tasks|slice:"2:" %}[[row]]{% endfor %}',
    )
    if variant == "click to load":
        await desk.click("button")
    await desk.shows("ash", "elm", "aspen")
    await desk.let_colleague_write(title="oak")
    await desk.shows("ash", "oak", "aspen")
    assert "Added rows do not update" in desk.take_warning()


# Panels

PANEL = """<div hx-get="other?show=rows" %s>
    {%% if values.whole %%}[[rows]]{%% else %%}Loading{%% endif %%}</div>"""


@each("trigger", ["load", "revealed", "intersect once"], quick=["load"])
async def test_a_lazy_panel_causes_one_warning(desk, trigger):
    await desk.open(content=PANEL % f'hx-trigger="{trigger}"')
    await desk.shows("ash", "elm", "aspen")
    await desk.let_colleague_write()
    await desk.let_colleague_write()
    assert 'hx-trigger="load, tidegate:refresh from:document"' in desk.take_warning()


@pytest.mark.long
async def test_a_lazy_panel_with_the_recipe_updates(desk):
    await desk.open(content=PANEL % 'hx-trigger="load, tidegate:refresh from:document"')
    await desk.stays_fresh("?whole=1")


# Searches, filters and tabs

SEARCH = '<input name="q" hx-trigger="input" hx-target="#list" %s>'
TYPED = SEARCH % 'hx-get="page?show=rows"'
SEARCHES = {
    "input": TYPED,
    "form": """<form hx-get="page?show=rows" hx-trigger="input" hx-target="#list">
        <input type="search" name="q"></form>""",
    "in a menu": f"<nav><ul><li>Home</li><li>{TYPED}</li></ul></nav>",
    "pushed": SEARCH % 'hx-get="page?show=rows" hx-push-url="true"',
}


@each("variant", SEARCHES, quick=["form"])
async def test_a_typed_search_stays_live(desk, page, variant):
    await desk.open(controls=SEARCHES[variant])
    await desk.swap(page.fill("input", "as"))
    await desk.write(0, do="add", title="basswood")
    await desk.stays_fresh("?q=as")
    await desk.swap(page.fill("input", ""))
    await desk.stays_fresh()


@each("text", ["as", "no match"], quick=["no match"])
async def test_a_button_that_loads_the_address_ends_a_search(desk, page, text):
    clear = """<button hx-get="page" hx-target="#list" hx-select="#list"
        hx-swap="outerHTML">Clear</button>"""
    await desk.open(controls=TYPED + clear)
    await desk.swap(page.fill("input", text))
    await desk.stays_fresh(f"?q={text}")
    await desk.click("button")
    await desk.stays_fresh()


@pytest.mark.long
async def test_a_search_by_post_causes_a_warning(desk, page):
    await desk.open(controls=SEARCH % 'hx-post="page?show=rows"')
    await desk.swap(page.fill("input", "as"))
    await desk.let_colleague_write()
    assert UNDONE in desk.take_warning()


async def test_a_filter_by_select_is_undone_with_a_warning(desk, page):
    select = """<select name="is" hx-get="page?show=rows" hx-target="#list">
        <option>open</option><option>done</option></select>"""
    await desk.open(controls=select)
    await desk.swap(page.select_option("select", "done"))
    await desk.stays_fresh()
    assert UNDONE in desk.take_warning()


@pytest.mark.long
@pytest.mark.parametrize("path", ["page", "other"])
async def test_tabs_outside_the_address_cause_a_warning(desk, path):
    await desk.open(controls=f'<a hx-get="{path}?show=rows&is=done" hx-target="#list">Done</a>')
    await desk.click("a")
    await desk.let_colleague_write()
    assert UNDONE in desk.take_warning()


@pytest.mark.long
async def test_pushed_tabs_stay_live(desk):
    tab = '<a hx-get="page?show=rows&is=parked" hx-target="#list" hx-push-url="true">Parked</a>'
    await desk.open(controls=tab)
    await desk.click("a")
    await desk.stays_fresh("?is=parked")
    await desk.shows("elm")


BUY = 'hx-get="page?do=buy&show=rows&id=ID" hx-target="#list"'
ORDER = '<input name="count"><button class="go">Buy</button>'
ACTIONS = {
    "button": f'<li id="task-ID">[[text]]<button class="go" {BUY}>Buy</button></li>',
    "link": f'<li id="task-ID">[[text]]<a class="go" {BUY}>Buy</a></li>',
    "field": f'<li>[[text]]<input class="go" name="count" hx-trigger="click" {BUY}></li>',
    "form": f"<li>[[text]]<form {BUY}>{ORDER}</form></li>",
    "form as a row": f"<form {BUY}>[[text]]{ORDER}</form>",
}


@each("variant", ACTIONS, quick=["button", "form as a row"])
async def test_a_refresh_never_repeats_a_click(desk, variant):
    await desk.open(row=ACTIONS[variant])
    await desk.click(".go >> nth=1")
    await desk.stays_fresh()
    assert await desk.count("purchases") == 1
    assert UNDONE in desk.take_warning()


async def test_a_refresh_that_writes_ends_a_search(desk, page):
    form = """<form hx-get="page?do=add&show=rows" hx-target="#list">
        <input name="title"><button>Add</button></form>"""
    await desk.open(controls=form)
    await page.fill("input", "oak")
    async with page.expect_console_message(lambda message: UNDONE in message.text):
        await desk.click("button")
    await desk.stays_fresh()
    count = await page.locator("li").count()
    await desk.stays_fresh()
    assert await page.locator("li").count() == count
    assert "do=add" in desk.take_warning()


@pytest.mark.long
async def test_a_panel_at_the_pages_path_is_no_search(desk, page):
    await desk.open(
        "?q=as",
        content='<ul id="list">[[rows]]</ul><aside class="own"></aside>',
        row="""<li id="task-ID">[[text]]
            <button hx-get="page?show=notes" hx-target="aside">Notes</button></li>""",
        notes='<p id="note-7">Ordered</p>',
    )
    await desk.click("#task-1 button")
    await desk.stays_fresh("?q=as")
    assert await page.inner_text("aside") == "Ordered"


# Forms

TASK_FORM = """<li id="task-ID">[[text]]<form hx-post="other?do=save&show=row&id=ID"
    hx-target="closest li" hx-swap="outerHTML">
    <input name="title" value="{{ task.title }}">[[error]]
    <input name="price" value="{{ task.price }}"><input name="state" value="{{ task.state }}">
    <button>Save</button></form></li>"""


@each("field", ["price", "state"], quick=["price", "state"])
async def test_a_saved_form_is_released(desk, page, field):
    """The server stores 5 as a price of 5.00, and a task with that state leaves the list."""
    await desk.open("?is=open", row=TASK_FORM)
    await page.fill(f"#task-2 [name={field}]", "5")
    await desk.click("#task-2 button")
    await desk.is_fresh("?is=open")
    await desk.let_colleague_write(price="9.5")
    await desk.is_fresh("?is=open")


async def test_a_refused_form_with_its_own_markup_stays(desk, page):
    await desk.open(row=TASK_FORM)
    await page.fill("#task-2 [name=title]", "bad oak")
    await desk.let_colleague_write(title="fir")  # no sign that the next request is saved
    await desk.click("#task-2 button")
    await desk.let_colleague_write(price="2")
    await desk.let_colleague_write(title="yew")
    await desk.has_marks(1)
    await desk.shows("Choose another title.", selector="em")
    assert await page.input_value("#task-2 [name=title]") == "bad oak"

    await page.fill("#task-2 [name=title]", "oak")
    await desk.click("#task-2 button")
    await desk.stays_fresh()


@pytest.mark.parametrize(
    ("title", "markup"),
    [
        in_full_runs("bad oak", '{% if task.error %}aria-invalid="true"{% endif %}'),
        in_full_runs("bad oak", ""),
        ("oak", ""),
    ],
    ids=["aria-invalid", "own markup", "passed"],
)
async def test_inline_validation_keeps_the_draft(desk, page, title, markup):
    await desk.open(
        row="""<li id="task-ID">[[text]]<form hx-post="other?do=save&show=row&id=ID"
            hx-target="closest li" hx-swap="outerHTML">[[field]]
            <input name="price" value="{{ task.price }}"><button>Save</button></form></li>""",
        field=f"""<div><input name="title" value="{{{{ task.title }}}}" {markup} hx-swap="outerHTML"
            hx-post="other?do=check&show=field&id=ID" hx-target="closest div">[[error]]</div>""",
    )
    await page.fill("#task-2 [name=title]", title)
    await desk.swap(page.keyboard.press("Tab"))
    await desk.let_colleague_write(price="2")
    await desk.let_colleague_write(title="yew")
    await desk.has_marks(1)
    assert await page.input_value("#task-2 [name=title]") == title
    assert await page.locator("em").count() == title.count("bad")

    await page.fill("#task-2 [name=title]", "fir")
    await desk.swap(page.keyboard.press("Tab"))
    await desk.click("#task-2 button")
    await desk.stays_fresh()


async def test_an_unrelated_change_of_the_document_reads_no_form(desk, page):
    """Reading a field's default value clones the field."""
    await desk.open(row=TASK_FORM)
    await page.fill("#task-2 [name=title]", "bad oak")
    await desk.click("#task-2 button")
    count_clones = """async () => {
        const { cloneNode } = Node.prototype;
        let count = 0;
        Node.prototype.cloneNode = function (deep) {
          count++;
          return cloneNode.call(this, deep);
        };
        document.querySelector("b").append(document.createElement("mark"), "!");
        await Promise.resolve(); // lets the observers run, but no timer
        Node.prototype.cloneNode = cloneNode;
        return count;
    }"""
    assert await page.evaluate(count_clones) == 0


@pytest.mark.long
async def test_value_select_keeps_its_choices(desk, page):
    await desk.open(
        content="""<ul id="list">[[rows]]</ul><form>
            <select name="q" hx-get="other?show=options" hx-target="#choice">
              <option value="">all</option><option>as</option></select>
            <select name="choice" id="choice">[[options]]</select></form>""",
        options='{% for task in tasks %}<option value="ID">{{ task.title }}</option>{% endfor %}',
    )
    await desk.swap(page.select_option("[name=q]", "as"))
    await page.select_option("#choice", "3")
    await desk.let_colleague_write(title="oak")
    await desk.has_marks(1)
    await desk.shows("ash", "aspen", selector="#choice option")
    assert await page.input_value("#choice") == "3"


@pytest.mark.long
async def test_a_chosen_file_stays_until_its_upload(desk, page):
    await desk.open(
        content='<ul id="list">[[rows]]</ul>[[upload]]',
        upload="""<form hx-post="other?do=save&id=2&show=upload" hx-encoding="multipart/form-data"
            hx-swap="outerHTML"><input type="file" name="photo"><button>Send</button></form>""",
    )
    await page.set_input_files("input", __file__)
    await desk.let_colleague_write()
    assert (await page.input_value("input")).endswith(Path(__file__).name)
    await desk.click("button")
    await desk.stays_fresh()


# Progress bars and modals


@pytest.mark.long
@pytest.mark.parametrize("trigger", ["every 200ms", "load delay:200ms"])
async def test_progress_bar(desk, trigger):
    await desk.open(
        content='<ul id="list">[[rows]]</ul>[[bar]]',
        bar=f"""<p id="bar" hx-get="other?show=bar" hx-trigger="{trigger}"
            hx-swap="outerHTML">{{{{ desk.version }}}} %</p>""",
    )
    await desk.stays_fresh()


@pytest.mark.long
async def test_a_modal_keeps_its_draft(desk, page):
    await desk.open(
        row="""<li id="task-ID">[[text]]<button hx-get="other?show=modal&id=ID" hx-target="body"
            hx-swap="beforeend">Edit</button></li>""",
        modal='<dialog open><form><input name="title" value="{{ task.title }}"></form></dialog>',
    )
    await desk.click("#task-2 button")
    await page.fill("input", "oak")
    await desk.stays_fresh()
    assert await page.input_value("input") == "oak"


@each("address", ["about", "missing"], quick=["missing"])
async def test_a_modal_with_an_address_does_not_stop_the_page(desk, page, address):
    await desk.open(
        controls=f"""<a hx-get="about" hx-target="dialog" hx-push-url="{address}">About</a>
            <dialog open></dialog>""",
        about="About us",
    )
    await desk.click("a")
    await page.wait_for_selector("html:not([data-tidegate-status])")
    await desk.write(1, title="oak")
    await page.evaluate("history.replaceState(null, '', 'page')")  # and no change of the document
    await desk.is_fresh()
    await desk.stays_fresh()
    await page.wait_for_selector("html[data-tidegate-status=live]")
    assert await page.evaluate("seen.stop") == 0
    if address == "about":
        assert "lacks it" in desk.take_warning()


async def test_a_click_is_not_repeated_if_another_swap_has_removed_its_row(desk):
    await desk.open(row=ACTIONS["form"])
    held = asyncio.Queue()
    await desk.page.route(lambda url: "do=buy" in url and "id=2" in url, held.put, times=1)
    await desk.page.click("#list li:nth-child(2) .go")
    slow_request = await held.get()
    await desk.click("#list li:nth-child(1) .go")
    await desk.swap(slow_request.continue_())
    await desk.let_colleague_write()
    assert await desk.count("purchases") == 2
    assert UNDONE in desk.take_warning()


async def test_a_click_is_not_repeated_if_only_its_row_has_a_link(desk):
    link = '{% if task.id == 2 %}<a href="#">sale</a>{% endif %}'
    row = f'<div id="p-{{{{ task.title }}}}">[[text]]{link}<form {BUY}>{ORDER}</form></div>'
    await desk.open(content='<div id="list">[[rows]]</div>', row=row)
    await desk.click(".go >> nth=1")
    await desk.let_colleague_write()
    assert await desk.count("purchases") == 1
    assert UNDONE in desk.take_warning()


async def test_a_refused_draft_stays_if_the_click_was_inside_the_button(desk):
    await desk.open(
        row="""<li id="task-ID">[[text]]<form><input name="title" value="{{ task.title }}">[[error]]
            <button hx-post="other?do=save&show=row&id=ID" hx-target="closest li"
            hx-swap="outerHTML"><span>Save</span></button></form></li>"""
    )
    await desk.page.fill("#task-2 input", "bad oak")
    await desk.page.keyboard.press("Tab")
    await desk.let_colleague_write(title="fir")
    await desk.click("#task-2 span")
    await desk.let_colleague_write(price="2")
    assert await desk.page.input_value("#task-2 input") == "bad oak"


async def test_a_field_that_a_script_has_cloned_keeps_its_draft(desk):
    await desk.open(
        content="""<form><div><p id="line"><input name="item"></p></div><button type="button"
            onclick="line.after(line.cloneNode(true))">Add another</button></form>"""
    )
    await desk.page.click("button")
    await desk.page.fill("input >> nth=1", "draft")
    await desk.page.click("h1")
    await desk.let_colleague_write()
    assert await desk.page.input_value("input >> nth=1") == "draft"


async def test_a_lazy_panel_with_a_form_is_no_editor(desk):
    await desk.open(
        row="""<li id="task-ID">[[text]]<div hx-get="other?show=panel&id=ID"
            hx-trigger="load, tidegate:refresh from:document">Loading</div></li>""",
        panel='<form><input name="comment"></form>',
    )
    await desk.page.wait_for_selector("#task-2 input")
    await desk.write(2, do="delete")
    await desk.catch_up()
    await expect(desk.page.locator("#task-2")).to_have_count(0)


async def test_a_lazy_panel_with_a_form_causes_the_warning(desk):
    await desk.open(
        content='<div hx-get="other?show=panel" hx-trigger="load">Loading</div>',
        panel='<form><input name="comment"></form>',
    )
    await desk.page.wait_for_selector("input")
    await desk.let_colleague_write()
    assert "A panel does not update" in desk.take_warning()


# Swaps that are older or newer than the last refresh


@pytest.mark.parametrize("layout", ["in the block", in_full_runs("around the block")])
async def test_a_slow_search_catches_up(desk, page, layout):
    async def delay_response(route):
        response = await route.fetch()
        await desk.write(0, do="add", title="basswood")
        await desk.write(1, state="parked")
        await desk.catch_up()
        await route.fulfill(response=response)

    source = TEMPLATES["page"] if layout == "in the block" else AROUND_LOOP
    await desk.open(controls=TYPED, page=source)
    await page.route(re.compile("show=rows"), delay_response, times=1)
    await desk.swap(page.fill("input", "as"))
    await desk.is_fresh("?q=as")


async def test_a_search_keeps_what_a_script_makes_of_its_results(desk, page):
    await desk.open(controls=TYPED)
    await page.evaluate("""document.addEventListener("tidegate:before-refresh", () => {
        document.querySelector("b").firstChild.data = "ASH";
    })""")
    await desk.swap(page.fill("input", "as"))
    await desk.write(2, state="parked")
    await desk.catch_up()
    await desk.shows("ASH", "aspen")


async def test_a_cancelled_editor_shows_a_value_that_was_restored(desk, page):
    async def restore_title(route):
        response = await route.fetch()
        await desk.write(2, title="elm")
        await desk.catch_up()
        await route.fulfill(response=response)

    await open_editor(desk, "row")
    await desk.let_colleague_write(title="fir")
    await page.route(re.compile("show=row"), restore_title)
    await desk.click("text=Cancel")
    await desk.stays_fresh()
