"""The client's main paths, and what engines do differently, in Chromium, Firefox and WebKit.

After Back, WebKit restores a page from its back/forward cache. The others may load it again.
"""

import asyncio
import json
import uuid
from urllib.parse import urlencode

import pytest

from tests.browser.engine_site import Site
from tests.browser.engines import ENGINES, open_browser
from tidegate import Gateway
from tidegate.runs import Runs

pytestmark = [
    pytest.mark.browser,
    pytest.mark.server,
    pytest.mark.backends,
    pytest.mark.timeout(300),
]

IS_LIVE = "!!document.querySelector('[data-tidegate-status=live]')"
ERRORS = "sessionStorage.errors ?? ''"


@pytest.fixture(scope="module", params=ENGINES)
def engine(request):
    return request.param


@pytest.fixture(scope="module")
async def first_tab(engine, anyio_backend, tmp_path_factory):
    async with open_browser(engine, tmp_path_factory.mktemp(engine)) as tab:
        yield tab


@pytest.fixture
def site(tmp_path):
    site = Site(tmp_path)
    site.start()
    yield site
    site.stop()


@pytest.fixture
async def tab(first_tab, site):
    """A tab of its own, because a later site can get the same port, and so its sessionStorage."""
    tab = await first_tab.open_tab(f"{site.url}/away")
    yield tab
    await tab.close()


async def open_client(tab, site, path):
    await tab.open(f"{site.url}/clients/{path}")
    await tab.expect("stream.status", "open")


async def show(tab, html):
    patch = "(await import('/live/patch.js')).patch"
    await tab.evaluate(f"void {patch}(document.body, {json.dumps(html)})")


async def leave(tab, site):
    await tab.open(f"{site.url}/away")


@pytest.mark.parametrize("client", ["connect", "follow", "query"])
async def test_a_client_misses_nothing_across_back_and_a_restart(engine, tab, site, client):
    await open_client(tab, site, client)
    site.add("a")
    await tab.expect("seen", ["a"])

    await leave(tab, site)
    site.add("b")
    await tab.back()
    await tab.expect("seen", ["a", "b"])
    assert await tab.evaluate(ERRORS) == ""
    if engine == "webkit":
        assert await tab.evaluate("isRestored")

    await site.restart()
    site.add("c")
    await tab.expect("seen", ["a", "b", "c"])


async def test_a_shared_stream_continues_after_back_and_a_restart(tab, site):
    await open_client(tab, site, "shared")
    site.add("a")
    await tab.expect("seen", ["a"])

    await leave(tab, site)
    site.add("b")
    await tab.back()
    await tab.expect("stream.status", "open")
    site.add("c")
    await tab.expect("seen.at(-1)", "c")
    earlier = await tab.evaluate("seen.slice(0, -1)")
    if await tab.evaluate("!!window.isRestored"):
        assert earlier == ["a", "b"]
    else:
        # A page that was loaded again starts with the next event that the relay sends.
        assert earlier in ([], ["b"])
    assert await tab.evaluate(ERRORS) == ""

    await site.restart()
    site.add("d")
    await tab.expect("seen", [*earlier, "c", "d"])


async def test_tabs_share_a_stream_with_many_channels_and_a_long_name(tab, site):
    channels = [f"room:{uuid.UUID(int=number)}" for number in range(30)]
    name = "n" * 1100
    await open_client(tab, site, f"shared?name={name}")
    query = urlencode({"name": name, "channel": channels}, doseq=True)
    second = await tab.open_tab(f"{site.url}/clients/shared?{query}")
    try:
        await second.expect("stream.status", "open")
        for channel in channels:
            site.add(channel, channel=channel)
        await second.expect("seen", channels)
        held = "(await navigator.locks.query()).held"
        assert await tab.evaluate(f"{held}.filter(({{ mode }}) => mode !== 'shared').length") == 1

        await leave(tab, site)  # it was the leading tab
        site.add("a")
        await second.expect("seen", [*channels, "a"])
        await tab.back()
        await tab.expect("stream.status", "open")
        site.add("b")
        await tab.expect("seen.at(-1)", "b")
        await second.expect("seen", [*channels, "a", "b"])
    finally:
        await second.close()


async def test_a_shared_stream_continues_when_its_page_is_shown_without_pageshow(tab, site):
    await open_client(tab, site, "shared")
    await tab.evaluate("dispatchEvent(new PageTransitionEvent('pagehide'))")
    site.add("a")
    await tab.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    await tab.expect("[seen, stream.status]", [["a"], "open"])


async def test_a_shared_stream_works_without_subtle_crypto(tab, site):
    """An application's tests may run in jsdom, with a substitute for Web Locks."""
    await tab.evaluate("delete Crypto.prototype.subtle")
    connect = "(await import('/v1/client-shared.js')).connectShared"
    options = "{ name: 'user', channels: 'rows', onEvent: ({ data }) => (window.seen = data) }"
    await tab.evaluate(f"void (window.stream = {connect}('/live', {options}))")
    await tab.expect("stream.status", "open")
    site.add("a")
    await tab.expect("window.seen", "a")


async def test_tabs_share_channels_whose_names_have_any_text(tab, site):
    names = ["room:a %é", "room:café"]
    first, second = (f"names?{urlencode({'channel': name})}" for name in names)
    await open_client(tab, site, first)
    other = await tab.open_tab(f"{site.url}/clients/{second}")
    try:
        await other.expect("stream.status", "open")
        for name in names:
            site.add("a", channel=name)
        await other.expect("seen", names[1:])
        await tab.expect("seen", names[:1])
    finally:
        await other.close()


async def test_a_block_updates_whatever_its_fields_and_images_are_named(tab, site):
    site.members = await tab.evaluate("""(() => {
        const names = new Set();
        for (const node of [document.createElement("form"), document]) {
          for (const name in node) names.add(name);
        }
        return [...names];
    })()""")
    select = "Document.prototype.querySelectorAll.bind(document)"
    texts = f"[...{select}('b')].map((b) => b.textContent)"
    site.add("b", "c")
    await tab.open(f"{site.url}/blocks/members")
    await tab.expect(f"{select}('[data-tidegate-status=live]').length", 1)
    await tab.evaluate("note_b.value = 'Milk'")
    site.rows.remove("c")
    site.add("a", "d")
    await tab.expect(texts, ["a3", "b3", "d3", "3"])
    assert await tab.evaluate("note_b.value") == "Milk"


@pytest.mark.parametrize("htmx", ["htmx2", "htmx.org"])
async def test_a_late_out_of_band_swap_is_corrected(tab, site, htmx):
    site.add("a", "b")
    await tab.open(f"{site.url}/blocks/count?htmx={htmx}")
    await tab.expect(IS_LIVE)
    html = """<b id="text" hx-swap-oob="innerHTML">1</b>
        <b id="whole" hx-swap-oob="true" class="of-1">1</b>
        <hx-partial hx-target="#partial" hx-swap="innerHTML">1</hx-partial>
        <p id="note" hx-swap-oob="innerHTML">Thanks</p>"""
    path = f"/partial?{urlencode({'html': html})}"
    await tab.evaluate(f"htmx.ajax('POST', '{path}', {{ swap: 'none' }})")
    await tab.expect("note.textContent", "Thanks")
    counts = "[...document.querySelectorAll('b')].map((b) => `${b.textContent} ${b.className}`)"
    await tab.expect(counts, ["2 of-2"] * 3)
    assert await tab.evaluate("note.textContent") == "Thanks"


async def test_a_block_keeps_a_half_typed_form(tab, site):
    heading = "document.querySelector('h1').textContent"
    await tab.open(f"{site.url}/blocks/form")
    await tab.expect(IS_LIVE)
    await tab.evaluate("note.focus()")
    await tab.type("Mi")
    site.add("a")
    await tab.expect(heading, "a")
    await tab.type("lk")
    assert await tab.evaluate("note.value") == "Milk"

    await leave(tab, site)
    site.add("b")
    await tab.back()
    await tab.expect(heading, "ab")
    assert await tab.evaluate("note.value") == "Milk"

    await site.restart()
    site.add("c")
    await tab.expect(heading, "abc")
    assert await tab.evaluate("note.value") == "Milk"


async def test_an_answer_continues_across_a_reload_back_and_a_restart(tab, site):
    words = asyncio.Queue()

    async def generate():
        while word := await words.get():
            yield word

    # Another node produces the answer, so that the restart does not end it.
    async with Gateway(site.runs_url) as gateway, Runs(gateway, shutdown_timeout=0) as runs:
        await runs.start("answer", generate(), user=None)
        await tab.open(f"{site.url}/clients/answer")
        words.put_nowait("a")
        await tab.expect("seen", ["a"])

        await tab.reload()
        words.put_nowait("b")
        await tab.expect("seen", ["a", "b"])

        await leave(tab, site)
        words.put_nowait("c")
        await tab.back()
        await tab.expect("seen", ["a", "b", "c"])
        assert await tab.evaluate(ERRORS) == ""

        await site.restart()
        words.put_nowait("d")
        words.put_nowait(None)
        await tab.expect("[seen.join(''), stream.outcome?.status]", ["abcd", "finished"])


async def test_the_end_of_a_burst_reaches_a_busy_consumer(tab, site):
    """Only a WebKit with bug 322545, such as Debian 13's, can fail this test."""
    await open_client(tab, site, "connect")
    await tab.evaluate("void (window.busy = new Promise((resolve) => (window.release = resolve)))")
    for row in "abcde":
        site.add(row)
        await asyncio.sleep(0.1)
    await asyncio.sleep(1)  # the burst's heartbeat also arrives while the consumer is busy
    await tab.evaluate("release()")
    await tab.expect("seen", list("abcde"), seconds=30)  # a stall would reconnect after 45 s


async def test_leaving_for_a_slow_page_is_no_error(tab, site):
    await open_client(tab, site, "follow")
    await tab.evaluate("void setTimeout(() => location.assign('/away?seconds=3'))")
    await tab.expect("document.body.id", "away")
    assert await tab.evaluate(ERRORS) == ""


async def test_a_page_that_stays_after_all_continues_and_reports_errors(tab, site):
    await open_client(tab, site, "connect")
    await tab.evaluate("location.assign('/nothing')")
    site.add("a")
    await tab.expect("seen", ["a"])
    await asyncio.sleep(1.5)  # a failure in the first second is attributed to the navigation
    await asyncio.to_thread(site.stop)
    await tab.expect(f"({ERRORS}).includes('network')")


async def test_a_reload_moves_no_value_to_another_row(tab, site):
    """The user touches nothing. A colleague completes task b, and then adds task a above it."""
    read = "[...document.forms].map((form) => [...new FormData(form).values()].join())"
    site.add("b")
    await tab.open(f"{site.url}/blocks/choices")
    await tab.expect(IS_LIVE)
    site.add("B")
    await tab.expect(read, ["on,closed,B"])
    site.add("a")
    await tab.expect(read, ["open,a", "on,closed,B"])
    await tab.reload()
    await tab.expect(IS_LIVE)
    assert await tab.evaluate(read) == ["open,a", "on,closed,B"]


async def test_an_editor_keeps_its_selection_when_its_row_moves(tab, site):
    row = '<li id="card-7">Ash<div id="editor" contenteditable>Note:.</div></li>'
    await show(tab, f'<ul id="open">{row}</ul><ul id="done"></ul>')
    await tab.evaluate("editor.focus(), getSelection().collapse(editor.firstChild, 5)")
    await tab.type("he")
    await show(tab, f'<ul id="open"></ul><ul id="done">{row}</ul>')
    await tab.type("lx")
    await tab.evaluate("getSelection().modify('extend', 'backward', 'character')")
    await show(tab, f'<ul id="open">{row}</ul><ul id="done"></ul>')
    await tab.type("l")
    await show(tab, f'<ul id="open"></ul><ul id="done"></ul><ol id="new">{row}</ol>')
    await tab.type("o")
    assert await tab.evaluate("document.querySelector('#new div').textContent") == "Note:hello."


async def test_a_field_inside_an_editor_keeps_its_caret_when_its_row_moves(tab, site):
    row = '<li id="card-7">Ash<div contenteditable>Note <input id="field"></div></li>'
    await show(tab, f'<ul id="open">{row}</ul><ul id="done"></ul>')
    await tab.evaluate("field.focus()")
    await tab.type("he")
    await show(tab, f'<ul id="open"></ul><ul id="done">{row}</ul>')
    await tab.type("llo")
    assert await tab.evaluate("field.value") == "hello"
