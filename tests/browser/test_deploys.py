"""An open page notices a deploy, keeps drafts and unchanged blocks, and says whether it is live."""

import asyncio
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
in_each_framework = pytest.mark.parametrize("server", ["django", "flask"], indirect=True)

LIST = "<main>{% live %}<p>list {{ number }}</p>{% endlive %}</main>"
COUNTER = "<header>{% live %}<b>count {{ number }}</b>{% endlive %}</header>"
NEW_LIST = LIST.replace("<p>", "<p>new ")
PREVENT_RELOAD = "document.addEventListener('tidegate:outdated', (event) => event.preventDefault())"
RECORD = """
sessionStorage.loads = Number(sessionStorage.loads ?? 0) + 1;
events = [];
for (const type of ["outdated", "stop"]) {
  document.addEventListener(`tidegate:${type}`, () => events.push(type));
}
addEventListener("securitypolicyviolation", (event) => events.push(event.violatedDirective));
"""


def build(body, head=""):
    return f"<!doctype html><head>{head}</head><body>{body}<input id=draft></body>"


def link(name):
    return f'<link rel="stylesheet" href="/assets/{name}">'


@pytest.fixture(scope="module")
def server(request, tmp_path_factory):
    framework, port = getattr(request, "param", "django"), free_port()
    command = sys.executable, str(Path(__file__).with_name("deploy_site.py")), framework, str(port)
    with chdir(tmp_path_factory.mktemp(framework)):
        serving = serve_command(*command, port=port)
        serving.__enter__()
    yield f"http://127.0.0.1:{port}"
    serving.__exit__(None, None, None)


class Tab:
    def __init__(self, page, server):
        self.page, self.server, self.name = page, server, uuid.uuid4().hex
        self.root, self.number = page.locator("html"), 0

    async def change(self, *templates, silently="", **settings):
        """Deploy the templates, if any, and publish the next number."""
        self.number += 1
        settings |= {"number": self.number} | ({"templates": templates} if templates else {})
        async with httpx.AsyncClient(timeout=60, params={"silently": silently}) as client:
            (await client.post(f"{self.server}/set/{self.name}", json=settings)).raise_for_status()

    async def open(self, template, **settings):
        await self.change(template, **settings)
        await self.page.goto(f"{self.server}/pages/{self.name}")
        await self.has("status", "live")

    async def has(self, attribute, value=""):
        await expect(self.root).to_have_attribute(
            f"data-tidegate-{attribute}", value, timeout=60_000
        )

    async def shows(self, text):
        await expect(self.page.locator("main")).to_have_text(text, timeout=60_000)

    async def read_history(self):
        """Return how often the tab has loaded a document, and the current one's events."""
        return await self.page.evaluate("[Number(sessionStorage.loads), events]")


@pytest.fixture
async def tab(page, server):
    page.set_default_timeout(60_000)
    await page.add_init_script(RECORD)
    return Tab(page, server)


@in_each_framework
@pytest.mark.parametrize("body", [NEW_LIST, COUNTER + LIST], ids=["edited", "added"])
async def test_a_changed_block_reloads_the_page(tab, body):
    await tab.open(build(LIST))
    async with tab.page.expect_navigation():
        await tab.change(build(body))
    await tab.shows("new list 2" if body == NEW_LIST else "list 2")
    assert await tab.read_history() == [2, []]


@pytest.mark.parametrize("names", [("old.css", "new.css"), ("a.css?v=1", "a.css?v=2")], ids=str)
async def test_a_replaced_asset_reloads_the_page(tab, names):
    await tab.open(build(LIST, link(names[0])))
    async with tab.page.expect_navigation():
        await tab.change(build(LIST, link(names[1])))
    await tab.shows("list 2")


@in_each_framework
async def test_other_changes_are_no_deploy(tab):
    injected = "<script>document.head.append(Object.assign(document.createElement('script'), "
    injected += "{ src: '/assets/late.js' }))</script>"
    head = link("a.css?t={{ serial }}") + injected
    await tab.open(build(LIST, head))
    added = link("extra.css") + '<script src="/assets/extra.js"></script>'
    for template in build(f"<h1>Title</h1>{LIST}", head + added), build(LIST, head):
        await tab.change(template)
        await tab.shows(f"list {tab.number}")
    assert await tab.read_history() == [1, []]


@pytest.mark.parametrize("reason", ["typing", "playing", "post", "listener", "recent reload"])
async def test_a_page_in_use_is_only_marked_until_its_release_returns(tab, reason):
    old = build(f"{LIST}<form method=post><button>Send</button></form><video></video>")
    await tab.open(old)
    if reason == "typing":
        await tab.page.fill("#draft", "half a thought")
    elif reason == "post":
        async with tab.page.expect_navigation():
            await tab.page.click("button")
    elif reason == "recent reload":
        async with tab.page.expect_navigation():
            await tab.change(old := old.replace("<p>", "<p >"))
    elif reason == "playing":
        await tab.page.evaluate("""() => {
          const video = document.querySelector("video");
          Object.assign(video, { muted: true, srcObject: new MediaStream() }).play();
        }""")
    else:
        await tab.page.evaluate(PREVENT_RELOAD)
    await tab.has("status", "live")
    (loads, _), shown = await tab.read_history(), f"list {tab.number}"
    await tab.change(build(COUNTER + NEW_LIST))
    await tab.has("outdated")
    await tab.has("status", "stopped")
    await tab.shows(shown)
    await tab.change(old, silently="yes")  # the page asks again without an event
    await tab.shows(f"list {tab.number}")
    assert await tab.root.get_attribute("data-tidegate-outdated") is None
    assert await tab.read_history() == [loads, ["outdated"]]


@in_each_framework
async def test_a_themes_script_and_alternative_blocks_are_no_deploy(tab):
    theme = link("light.css") + "<script>document.querySelector('link').href += '?dark'</script>"
    either = f"{{% if first %}}{COUNTER}{{% else %}}{COUNTER}{{% endif %}}"
    await tab.open(build(LIST + either, theme), first=True)
    await tab.change(first=False)
    await tab.shows("list 2")
    assert await tab.read_history() == [1, []]


@pytest.mark.parametrize("change", ["assets", "arguments"])
async def test_a_draft_outlasts_two_deploys(tab, change):
    form = "<main>{% live %}<p>list {{ number }}</p><textarea></textarea>{% endlive %}</main>"
    await tab.open(build(COUNTER + form, link("1.css")))
    await tab.page.fill("textarea", "half a thought")
    for release in 2, 3:
        edited = form.replace("{% live %}", f"{{% live name every={release}0 %}}{release}")
        head = link(f"{release}.css" if change == "assets" else "1.css")
        await tab.change(build(COUNTER + (form if change == "assets" else edited), head))
        await tab.has("outdated")
        for _ in range(2):  # the second request follows the handling of the first response
            await tab.page.wait_for_event("response", lambda response: "/pages/" in response.url)
    await tab.has("outdated")
    await tab.shows("list 3" if change == "assets" else "list 1")
    assert await tab.page.inner_text("header") == "count 3"
    assert await tab.page.input_value("textarea") == "half a thought"


@pytest.mark.parametrize("server", ["flask"], indirect=True)
async def test_a_block_that_has_moved_is_emptied_when_access_ends(tab):
    private = f"{{% if allowed %}}{LIST}{{% endif %}}"
    await tab.open(build(private), allowed=True)
    await tab.page.fill("#draft", "half a thought")
    await tab.change(build(COUNTER + private))
    await tab.has("outdated")
    await tab.shows("list 2")
    await tab.change(allowed=False)
    await tab.shows("")


async def test_losing_access_empties_a_block_of_an_outdated_page(tab):
    await tab.open(build(COUNTER + LIST))
    await tab.page.fill("#draft", "half a thought")
    await tab.change(build(COUNTER.replace("count", "total")))
    await tab.has("outdated")
    await tab.shows("")
    assert await tab.page.inner_text("header") == "count 1"


@in_each_framework
@pytest.mark.parametrize("is_typing", [False, True])
@pytest.mark.parametrize("changes", [8, pytest.param(120, marks=pytest.mark.long)])
async def test_two_releases_answer_at_random(tab, is_typing, changes):
    await tab.page.add_init_script("""new MutationObserver(() => {
      const [header, main] = ["header", "main"].map((name) => document.querySelector(name));
      if (/list/.test(header?.textContent) || /count/.test(main?.textContent)) {
        sessionStorage.mixed = 1;
      }
    }).observe(document, { childList: true, characterData: true, subtree: true })""")
    await tab.open(old := build(LIST, link("1.css")))
    if is_typing:
        await tab.page.fill("#draft", "half a thought")
    await tab.change(new := build(COUNTER + LIST, link("2.css")))
    await (tab.has("outdated") if is_typing else tab.shows("list 2"))
    for _ in range(changes):
        await tab.change(old, new)
        await asyncio.sleep(0.5)
    await tab.shows(f"list {tab.number}")
    loads, _ = await tab.read_history()
    assert loads in ({1} if is_typing else {2, 3})
    assert await tab.page.input_value("#draft") == "half a thought" * is_typing
    assert await tab.page.evaluate("sessionStorage.mixed") is None


@pytest.mark.parametrize(
    "reason", ["cleared field", pytest.param("listener", marks=pytest.mark.long)]
)
async def test_a_page_that_cannot_reload_keeps_updating(tab, reason):
    await tab.open(build(LIST, link("1.css")))
    if reason == "listener":
        await tab.page.evaluate(PREVENT_RELOAD)
    else:
        await tab.page.fill("#draft", "hello")
        await tab.page.fill("#draft", "")
    for _ in range(2):
        await tab.change(build(LIST, link("2.css")))
        await tab.shows(f"list {tab.number}")
    await tab.has("outdated")
    await tab.has("status", "live")
    assert await tab.read_history() == [1, ["outdated"]]


@in_each_framework
@pytest.mark.long
async def test_a_moved_block_keeps_updating_until_a_deploy_edits_it(tab):
    await tab.open(build(LIST))
    await tab.page.fill("#draft", "half a thought")
    for _ in range(2):
        await tab.change(build(COUNTER + LIST))
        await tab.shows(f"list {tab.number}")
        await tab.has("outdated")
    await tab.change(build(COUNTER + NEW_LIST))
    await tab.has("status", "stopped")
    await tab.shows("list 3")


@in_each_framework
@pytest.mark.long
async def test_moved_blocks_with_one_source_keep_their_own_data(tab):
    block = "{% live %}<b>{{ item }} {{ number }}</b>{% endlive %}"
    loops = "".join(f"{{% for item in {name} %}}{block}{{% endfor %}} " for name in ("a", "b"))
    await tab.open(build(f"<main>{loops}</main>"), a=["ash"], b=["elm"])
    await tab.page.fill("#draft", "half a thought")
    for _ in range(2):
        await tab.change(build(f"{COUNTER}<main>{loops}</main>"))
        await tab.shows(f"ash {tab.number} elm {tab.number}")


@pytest.mark.long
async def test_a_block_updates_inside_a_changed_block(tab):
    old = build(f"{{% live %}}<h1>old</h1>{LIST}{{% endlive %}}")
    await tab.open(old)
    await tab.page.fill("#draft", "half a thought")
    await tab.change(old.replace("old", "new"))
    await tab.shows("list 2")
    assert await tab.page.inner_text("h1") == "old"
    tab.number = 0  # the value that the outer block has last seen
    await tab.change(old)
    await tab.shows("list 1")
    await tab.has("status", "live")


@in_each_framework
async def test_templates_without_a_name_are_no_deploy(tab):
    await tab.open(build("{{ rendered|safe }}"), widgets=[COUNTER, LIST])
    await tab.change()
    await tab.shows("list 2")
    await tab.change(widgets=[LIST])
    await tab.shows("list 3")
    assert await tab.page.inner_text("header") == ""
    assert await tab.read_history() == [1, []]


@pytest.mark.long
async def test_a_version_that_differs_between_workers_reloads_at_most_once(tab):
    first, second = (build(LIST, link(f"a.css?v={worker}")) for worker in "12")
    await tab.open(first)
    async with tab.page.expect_navigation():
        await tab.change(second)
    await tab.has("status", "live")
    for template in first, second, first:
        await tab.change(template)
        await tab.shows(f"list {tab.number}")
    assert await tab.read_history() == [2, []]


@pytest.mark.parametrize("moment", ["load", "click"])
@pytest.mark.long
async def test_a_theme_is_no_deploy_without_resource_timings(tab, moment):
    swap = "document.querySelector('link').href = '/assets/dark.css'"
    if moment == "load":
        flood = "".join(f'<script src="/assets/{number}.js"></script>' for number in range(250))
        await tab.page.route("**/assets/*.js", lambda route: route.fulfill(body=""))
        await tab.open(build(LIST, flood + link("light.css") + f"<script>{swap}</script>"))
        await tab.change()
    else:
        await tab.open(build(LIST, link("light.css")))
        await tab.page.evaluate(f"performance.setResourceTimingBufferSize(0); {swap}")
        await tab.change(build(LIST, link("dark.css")))
    await tab.shows("list 2")
    assert await tab.read_history() == [1, []]


@pytest.mark.parametrize("server", ["flask"], indirect=True)
@pytest.mark.long
async def test_a_page_is_not_live_while_one_of_its_routes_denies_access(tab):
    await tab.page.route("**/live/private?*", lambda route: route.fulfill(status=403))
    await tab.change(build(LIST + '{% live url="/live/private" %}<p></p>{% endlive %}'))
    await tab.page.goto(f"{tab.server}/pages/{tab.name}")
    await tab.has("status", "stopped")
    await tab.change()
    await tab.shows("list 2")
    await tab.has("status", "stopped")


FORMS = """<main>{% live %}<p>list {{ number }}</p>{% endlive %}</main>{% live %}
<form id="rejected" method="post"><input type="hidden" name="row" value="1">
  <textarea name="text">{{ form.text }}</textarea><input type="password" name="password">
  <select name="level"><option>low</select>
  {% if form.row == "1" %}<em>Too short</em>{% endif %}<button>Send</button></form>
<form id="similar" method="post"><input type="hidden" name="row" value="2">
  <textarea name="text">Zoë &lt;3\nyes</textarea><input name="version" value="{{ number }}"></form>
<form id="blank" method="post"><input type="hidden" name="row" value="1">
  <textarea name="text"></textarea>
  <select name="level"><option>low</select><input name="version" value="{{ number }}"></form>
<form id="elsewhere" method="post" action="/other"><input type="hidden" name="row" value="1">
  <textarea name="text">Zoë &lt;3\nyes</textarea><select name="level"><option>low</select>
  <input name="version" value="{{ number }}"></form>
{% endlive %}"""


@in_each_framework
async def test_only_the_rejected_form_is_a_draft(tab):
    await tab.open(build(FORMS))
    await tab.page.fill("#rejected textarea", "Zoë <3\nyes ")
    async with tab.page.expect_navigation():
        await tab.page.click("button")
    await tab.change()
    await tab.shows("list 2")
    assert await tab.page.input_value("#rejected textarea") == "Zoë <3\nyes "
    assert await tab.page.inner_text("#rejected em") == "Too short"
    for other in "similar", "blank", "elsewhere":
        assert await tab.page.input_value(f"#{other} [name=version]") == "2"


async def test_the_guides_banner_shows_while_the_page_is_not_live(tab):
    guide = fences(ROOT / "docs/guides/live-pages.md")
    (css,) = (fence.text for fence in guide if fence.name == "banner.css")
    await tab.open(build(f'{LIST}<div class="not-live">Not live</div>', f"<style>{css}</style>"))
    banner = tab.page.locator(".not-live")
    await expect(banner).to_be_hidden()
    await tab.change(status=503)
    await tab.has("status", "reconnecting")
    await expect(banner).to_be_visible()
    await tab.change(status=200)
    await tab.has("status", "live")
    await tab.change(status=403)
    await tab.has("status", "stopped")


@pytest.mark.parametrize("server", ["flask"], indirect=True)
async def test_a_failing_stream_is_reconnecting(tab):
    await tab.open(build(LIST))
    await tab.page.route("**/live/*", lambda route: route.abort())
    await tab.has("status", "reconnecting")
    await tab.page.unroute("**/live/*")
    await tab.has("status", "live")


@in_each_framework
async def test_the_guides_recipe_notices_a_login_on_another_origin(tab):
    guide = fences(ROOT / "docs/guides/live-pages.md")
    (script,) = (fence.text for fence in guide if fence.name == "login.js")
    login = tab.server.replace("127.0.0.1", "localhost") + "/healthz"
    await tab.open(build(LIST, f"<script>{script}</script>"))
    await tab.change(redirect=login)
    await tab.page.wait_for_url(f"{tab.server}/accounts/login/?next=%2Fpages%2F{tab.name}")


@in_each_framework
async def test_a_page_recovers_from_a_redirect_to_a_maintenance_page(tab):
    await tab.open(build(LIST))
    await tab.change(redirect="/healthz")
    await tab.has("status", "stopped")
    await tab.change(redirect=None, silently="1")
    await tab.shows("list 3")
    await tab.has("status", "live")
    await tab.change()
    await tab.shows("list 4")
    assert await tab.read_history() == [1, ["stop"]]


@pytest.mark.parametrize("server", ["flask"], indirect=True)
async def test_a_redirected_route_is_retried_after_a_failed_refresh(tab):
    await tab.open(build(LIST))
    await tab.page.route("**/pages/*", lambda route: route.fulfill(status=503))
    async with tab.page.expect_response("**/pages/*"):
        await tab.change(redirect="/healthz")
    await tab.change(redirect=None, silently="1")
    await tab.page.unroute("**/pages/*")
    await tab.shows("list 3")
    await tab.change()
    await tab.shows("list 4")


@pytest.mark.parametrize("server", ["flask"], indirect=True)
async def test_a_route_that_denies_access_to_a_working_page_is_not_retried(tab):
    denied = []

    async def deny(route):
        denied.append(route)
        await route.fulfill(status=403)

    await tab.open(build(LIST))
    await tab.page.route("**/live/*", deny)
    await tab.has("stopped")
    await asyncio.sleep(3)
    assert len(denied) == 1


@pytest.mark.parametrize("types", ["", "; require-trusted-types-for 'script'"], ids=["", "trusted"])
async def test_styles_with_a_nonce_cause_no_report(tab, types):
    style = '<style nonce="{{ csp_nonce }}">p { color: rgb(0, 0, 9) }</style>'
    body = LIST.replace("<p>", f"{style}<p>")
    await tab.open(build(body, style), policy=f"default-src 'self'; style-src NONCE{types}")
    for _ in range(2):
        await tab.change()
        await expect(tab.page.locator("p")).to_have_text(f"list {tab.number}", timeout=60_000)
    assert await tab.page.locator("main style").count() == 1
    assert await tab.read_history() == [1, []]


@pytest.mark.parametrize(
    "control",
    ["<table><thead><tr><th>{}</thead></table>", '<p>{}<input type="checkbox" name="select_all">'],
    ids=["header", "name"],
)
async def test_a_named_select_all_is_no_edit(tab, control):
    box = control.format('<input type="checkbox" name="toggle">' if "thead" in control else "")
    rows = (
        '{% for row in rows %}<li><input type="checkbox" name="row" value="{{ row }}">{% endfor %}'
    )
    await tab.open(
        build(f"{{% live %}}<form>{box}<ul>{rows}</ul></form>{{% endlive %}}"), rows=[7, 8]
    )
    for checkbox in await tab.page.locator("[type=checkbox]").all():
        await checkbox.check()
    await tab.change(rows=[9, 7, 8])
    await expect(tab.page.locator("li")).to_have_count(3, timeout=60_000)
    assert await tab.page.locator("li :checked").count() == 2
