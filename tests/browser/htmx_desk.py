"""The templates of htmx_site.py, and the fixtures that open its pages."""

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
    "bodiless": """<!doctype html><title>Desk</title>{% live desk %}{% for row in rows %}
        <b>{{ row.title }}</b>{% endfor %}{% endlive %}<hr>"""
    + COUNTER,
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
    "likes": """{% live desk %}<ul>{% for row in rows %}
        <li id="row-{{ row.number }}" class="likes-{{ row.title }}">Post
        <b title="{{ row.title }}">{{ row.title }}</b><button>Like</button></li>
        {% endfor %}</ul><p id="next">Page 2</p>{% endlive %}""",
    "frame": """{% live desk %}<ul>{% include "rows.html" %}</ul><turbo-frame id="news">
        <p>Page 1</p><a href="/partial">Next</a></turbo-frame>{% endlive %}""",
    "more": """{% live desk %}<ul>{% include "rows.html" %}
        <li id="more"><a href="?page=2">More</a></li></ul>{% endlive %}""",
    "nested": """{% live desk %}<b>{{ rows.0.title }}</b>
        <p>{% live desk %}</p>{% endlive %}{% endlive %}""",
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
