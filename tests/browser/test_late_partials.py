"""A partial can be older than the last refresh, so a refresh corrects what it has replaced."""

import itertools

import pytest
from playwright.async_api import expect

from tests.browser import htmx_desk
from tests.browser.htmx_desk import TIMEOUT_MS

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url

CONTENT = 'Post <b title="{0}">{0}</b><button>Like</button>'
ROW = f'<li id="row-1" class="likes-{{0}}">{CONTENT}</li>'
REPLACE = "(element, [property, html]) => element[property] = html"
IS_QUIET = """async () => {
    const before = refreshes;
    await new Promise((resolve) => setTimeout(resolve, 3000));
    return refreshes === before;
}"""


async def open_likes(desk, htmx=2):
    await desk.change({1: "2"})
    await desk.visit(f"{desk.url}/likes", htmx)


async def swap(desk, target, style, html, *, by):
    """Swap `html` in, with the page's own script or with a request of htmx."""
    if by == "script":
        await desk.page.locator(target).evaluate(REPLACE, [style, html])
        return
    await desk.page.route("**/partial*", lambda route: route.fulfill(body=html), times=1)
    await desk.swap("/partial", target, swap=style, **({"like": 1} if by == "POST" else {}))


async def refresh(desk, title="3"):
    """Wait for a refresh whose response has the first row unchanged."""
    await desk.change({2: title})
    await desk.shows(title, selector="#row-2 b")


@pytest.mark.parametrize(("by", "htmx"), [("script", None), ("POST", 2), ("POST", 4), ("GET", 2)])
async def test_a_replaced_row_gets_its_current_text_and_attributes(desk, page, by, htmx):
    await open_likes(desk, htmx)
    old = ROW.format(1).replace("<button>", "<button disabled>")
    await swap(desk, "#row-1", "outerHTML", old, by=by)
    await page.locator("#row-1").evaluate("row => row.classList.add('open')")
    await desk.shows("2")
    await expect(page.locator("#row-1")).to_have_class("open likes-2", timeout=TIMEOUT_MS)
    assert await page.get_attribute("b", "title") == "2"
    assert await page.is_enabled("button")


@pytest.mark.parametrize(
    ("target", "style", "html", "by"),
    [
        ("#row-1", "innerHTML", CONTENT.format(1), "script"),
        ("#row-1", "outerHTML", ROW.format(1).replace("</li>", "<i>New</i></li>"), "script"),
        ("b", "outerHTML", '<b title="1">1</b>', "script"),
        ("b", "innerHTML", "1", "POST"),
        ("ul", "innerHTML", ROW.format(1), "script"),
    ],
    ids=["a row's content", "another structure", "a counter", "a counter's text", "the list"],
)
async def test_other_swaps_are_corrected_too(desk, target, style, html, by):
    await open_likes(desk)
    await swap(desk, target, style, html, by=by)
    await desk.shows("2")


@pytest.mark.parametrize(
    ("target", "style", "html", "by"),
    [
        ("b", "textContent", "1", "script"),
        ("#row-1", "innerHTML", "<mark>Post</mark> <b>1</b>", "script"),
        ("#row-1", "outerHTML", '<li id="row-1">Details <b>1</b><p>More</p></li>', "GET"),
        ("#row-1", "outerHTML", '<li id="row-1"><b>1</b><input name="title"></li>', "script"),
        ("#row-1", "outerHTML", '<li id="row-1"><b class="is-invalid">1</b></li>', "POST"),
        ("#row-1", "outerHTML", '<li id="row-1" data-tidegate-ignore><b>1</b></li>', "POST"),
        ("b", "outerHTML", "<b>1</b>", "GET"),
        ("b", "innerHTML", "Sent!", "POST"),
    ],
    ids=["text", "highlight", "details", "editor", "error", "ignored", "a view", "a message"],
)
async def test_what_is_no_version_of_the_page_stays(desk, page, target, style, html, by):
    await open_likes(desk)
    await swap(desk, target, style, html, by=by)
    shown = await page.text_content("#row-1")
    await refresh(desk)
    assert await page.text_content("#row-1") == shown


@pytest.mark.parametrize(
    ("htmx", "style", "row", "count"),
    [
        (2, "delete swap:10ms", "", "innerHTML"),
        (2, "afterend", '<li id="row-9">New</li>', "outerHTML"),
        (4, "afterend", '<li id="row-9">New</li>', "innerHTML"),
        htmx_desk.in_full_runs(4, "delete swap:10ms", "", "innerHTML"),
        htmx_desk.in_full_runs(2, "outerHTML", "", "innerHTML"),
        htmx_desk.in_full_runs(4, "afterend", '<li id="row-9">New</li>', "outerHTML"),
    ],
)
async def test_an_out_of_band_count_is_corrected_beside_a_row(desk, htmx, style, row, count):
    await open_likes(desk, htmx)
    html = f'{row}<p id="next" hx-swap-oob="{count}">Page 1</p>'
    await desk.page.evaluate("""() => new MutationObserver(() => {
        window.wasLate ||= next.textContent === "Page 1";
    }).observe(document.body, { childList: true, subtree: true })""")
    await swap(desk, "#row-1", style, html, by="POST")
    await desk.page.wait_for_function("window.wasLate")
    await desk.shows("Page 2", selector="#next")


async def test_an_out_of_band_pager_keeps_its_page(desk, page):
    await desk.open("more")
    pager = '<li id="more" hx-swap-oob="innerHTML"><a href="?page=3">More</a></li>'
    await swap(desk, "#row-3", "afterend", f'<li id="row-9"><b>yew</b></li>{pager}', by="POST")
    await expect(page.locator(".htmx-settling")).to_have_count(0)
    await refresh(desk)
    assert await page.get_attribute("#more a", "href") == "?page=3"
    assert "Added rows do not update" in desk.take_warning()


async def test_the_button_that_loads_more_keeps_its_page(desk, page):
    await open_likes(desk)
    html = '<p id="next">Page 3</p><aside>Loaded</aside>'
    await swap(desk, "#next", "outerHTML", html, by="script")
    await refresh(desk)
    assert await page.text_content("#next") == "Page 3"


async def test_a_script_that_replaces_a_row_after_each_refresh_causes_no_loop(desk, page):
    await open_likes(desk)
    listen = """html => document.addEventListener("tidegate:refresh", () => setTimeout(() => {
        document.getElementById("row-1").outerHTML = html;
    }))"""
    await page.evaluate(listen, ROW.format("two"))
    await refresh(desk)
    assert any([await page.evaluate(IS_QUIET), await page.evaluate(IS_QUIET)])


async def test_the_same_old_response_is_corrected_after_each_click(desk, page):
    await open_likes(desk)
    for _ in range(2):
        await page.click("button")
        await swap(desk, "#row-1", "outerHTML", ROW.format(1), by="script")
        await desk.shows("2")


@pytest.mark.parametrize(
    ("content", "by"),
    [
        ("Delete? <b>Post</b><button>Yes</button>", "script"),
        ("Delete? <b>Post</b><button>Yes</button>", "POST"),
        ("Delete <b>it</b><button>Yes</button><button>No</button>", "script"),
        ("Post <b>by Ada</b><button>Hide</button>", "GET"),
    ],
    ids=["a question", "a question by POST", "two choices", "a toggled view"],
)
async def test_a_partial_that_offers_other_actions_stays(desk, page, content, by):
    await open_likes(desk)
    await swap(desk, "#row-1", "outerHTML", f'<li id="row-1">{content}</li>', by=by)
    shown = await page.text_content("#row-1")
    await refresh(desk)
    assert await page.text_content("#row-1") == shown
    await swap(desk, "#row-1", "outerHTML", ROW.format(1), by=by)
    await desk.shows("2", "3")


@pytest.mark.parametrize("by", ["script", "POST"])
async def test_a_toggled_button_is_corrected(desk, page, by):
    await open_likes(desk)
    await swap(desk, "#row-1", "outerHTML", ROW.format(1).replace("Like", "Unlike"), by=by)
    await desk.shows("2", "Like", selector="b, button")


@pytest.mark.parametrize("by", ["script", "POST"])
async def test_a_row_that_comes_with_a_message_is_corrected(desk, by):
    await open_likes(desk)
    await desk.change({2: "3"})
    await desk.shows("2", "3")
    await swap(desk, "#row-1", "outerHTML", ROW.format(1) + "<aside>Thanks</aside>", by=by)
    await desk.shows("2", "Thanks", "3", selector="b, aside")


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_single_row_that_a_get_appends_stays_if_its_text_differs(desk, htmx):
    await open_likes(desk, htmx)
    await refresh(desk)
    await swap(desk, "ul", "beforeend", '<li id="row-2"><b>9</b></li>', by="GET")
    await desk.shows("2", "3", "9")


@pytest.mark.parametrize("htmx", [2, 4])
@pytest.mark.parametrize("by", ["GET", "POST"])
async def test_a_row_that_loads_more_keeps_its_page(desk, page, by, htmx):
    await desk.open("more", htmx=htmx)
    html = '<li id="row-9"><b>yew</b></li><li id="more"><a href="?page=3">More</a></li>'
    await swap(desk, "#more", "outerHTML", html, by=by)
    await expect(page.locator(".htmx-settling")).to_have_count(0)
    await refresh(desk)
    assert await page.get_attribute("#more a", "href") == "?page=3"
    assert "Added rows do not update" in desk.take_warning()


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_view_that_comes_with_a_sibling_stays(desk, page, htmx):
    await open_likes(desk, htmx)
    html = '<li id="row-1">Post <b>by Ada</b><button>Hide</button></li><li>Details</li>'
    await swap(desk, "#row-1", "outerHTML", html, by="GET")
    await expect(page.locator(".htmx-settling")).to_have_count(0)
    await refresh(desk)
    assert await page.text_content("#row-1") == "Post by AdaHide"


async def test_what_a_listener_computes_stays(desk, page):
    await open_likes(desk)
    listen = """button => button.onclick = () => {
        document.getElementById("next").outerHTML = '<p id="next">Page 7</p>';
    }"""
    await page.locator("button").evaluate(listen)
    await page.click("button")
    await refresh(desk)
    assert await page.text_content("#next") == "Page 7"


async def test_a_countdown_causes_one_refresh(desk, page):
    await open_likes(desk)
    await page.evaluate("""() => {
        let seconds = 1000;
        setInterval(() => {
            document.querySelector("b").outerHTML = `<b title="2">${seconds--}</b>`;
        }, 200);
    }""")
    assert any([await page.evaluate(IS_QUIET), await page.evaluate(IS_QUIET)])


@pytest.mark.parametrize("htmx", [2, 4])
async def test_what_an_initializer_writes_into_a_partial_stays(desk, page, htmx):
    await open_likes(desk, htmx)
    await page.evaluate("""() => void htmx.onLoad((row) => {
        if (row.id !== "row-1") return;
        row.querySelector("button").textContent = "Aimer";
        row.querySelector("button").dataset.ready = "";
        row.classList.add("ready");
    })""")
    await swap(desk, "#row-1", "outerHTML", ROW.format(1), by="POST")
    await desk.shows("2")
    await refresh(desk)
    assert await page.locator(".ready [data-ready]").all_text_contents() == ["Aimer"]


@pytest.mark.parametrize("htmx", [2, 4])
@pytest.mark.parametrize(
    ("plain", "spelling"),
    [
        ('class="likes-1"', 'class="post  likes-1 "'),
        ('<b title="1">', "<b title=1 onClick='' hidden>"),
        (">1<", ">&#43;1&nbsp;&percnt;\r\n<"),
        ('<b title="1">', '<b title="1" data-url="/posts/1/" hidden/>'),
    ],
    ids=["spaces between classes", "attributes", "entities", "slashes"],
)
async def test_a_response_is_corrected_however_it_is_spelt(desk, page, plain, spelling, htmx):
    await open_likes(desk, htmx)
    await swap(desk, "#row-1", "outerHTML", ROW.format(1).replace(plain, spelling), by="POST")
    await expect(page.locator(".likes-2 [title='2']:visible")).to_have_text("2", timeout=TIMEOUT_MS)


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_class_is_corrected_beside_that_of_an_initializer(desk, page, htmx):
    await open_likes(desk, htmx)
    await page.evaluate("() => void htmx.onLoad((row) => row.classList.add('ready'))")
    await swap(desk, "#row-1", "outerHTML", ROW.format(1), by="POST")
    await expect(page.locator("#row-1")).to_have_class("ready likes-2", timeout=TIMEOUT_MS)


@pytest.mark.parametrize("htmx", [2, 4])
@pytest.mark.parametrize("status", [204, 500])
async def test_a_script_s_partial_is_corrected_after_htmx_swapped_nothing(desk, page, status, htmx):
    await open_likes(desk, htmx)
    await page.route("**/partial", lambda route: route.fulfill(status=status, body="Sorry"))
    await desk.swap("/partial", "#next")
    await swap(desk, "b", "outerHTML", '<b title="1">1</b>', by="script")
    await desk.shows("2")


async def test_the_responses_to_several_clicks_are_each_corrected(desk, page):
    await open_likes(desk)
    await page.click("button", click_count=3)
    for likes in [3, 4, 5]:
        await swap(desk, "#row-1", "outerHTML", ROW.format(likes), by="script")
        await desk.shows("2")


async def test_the_response_to_each_change_of_a_field_is_corrected(desk, page):
    await open_likes(desk)
    await page.evaluate("document.body.insertAdjacentHTML('afterbegin', '<input type=number>')")
    for likes in [3, 4, 5]:
        await page.press("input", "ArrowUp")
        await swap(desk, "#row-1", "outerHTML", ROW.format(likes), by="script")
        await desk.shows("2")


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_request_that_replaces_a_row_after_each_refresh_causes_no_loop(desk, page, htmx):
    await open_likes(desk, htmx)
    await page.route("**/partial", lambda route: route.fulfill(body=ROW.format(1)))
    await page.evaluate("""() => document.addEventListener("tidegate:refresh", () => {
        htmx.ajax("POST", "/partial", { target: "#row-1", swap: "outerHTML" });
    })""")
    await refresh(desk)
    assert any([await page.evaluate(IS_QUIET) for _ in range(3)])


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_loop_of_responses_that_all_differ_ends(desk, page, htmx):
    await open_likes(desk, htmx)
    numbers = itertools.count(10)
    await page.route("**/partial", lambda route: route.fulfill(body=ROW.format(next(numbers))))
    await page.evaluate("""() => document.addEventListener("tidegate:refresh", () => {
        htmx.ajax("POST", "/partial", { target: "#row-1", swap: "outerHTML" });
    })""")
    await refresh(desk)
    for _ in range(15):
        if await page.evaluate(IS_QUIET):
            return
    pytest.fail("The page keeps refreshing.")


async def test_a_row_from_a_turbo_stream_is_corrected(desk, page):
    await open_likes(desk, htmx=None)
    await page.add_script_tag(url="/static/@hotwired/turbo/dist/turbo.es2017-umd.js")
    template = f"<template>{ROW.format(1)}</template>"
    stream = f'<turbo-stream action="replace" target="row-1">{template}</turbo-stream>'
    row = await page.query_selector("#row-1")
    await page.evaluate("html => Turbo.renderStreamMessage(html)", stream)
    await page.wait_for_function("row => !row.isConnected", arg=row)
    await desk.shows("2")


async def test_a_counter_is_corrected_if_another_swap_starts_before_it_settles(desk, page):
    await open_likes(desk)
    await page.route("**/other", lambda route: route.fulfill(body="Other"))
    await swap(desk, "b", "innerHTML settle:1s", "1", by="POST")
    await desk.swap("/other", "#next", swap="innerHTML settle:2s")
    await desk.shows("2")


async def test_a_turbo_frame_keeps_the_page_that_it_has_loaded(desk, page):
    await desk.open("frame", htmx=None)
    await page.add_script_tag(url="/static/@hotwired/turbo/dist/turbo.es2017-umd.js")
    html = '<turbo-frame id="news"><p>Page 2</p><a href="/partial?page=3">Next</a></turbo-frame>'
    await page.route("**/partial", lambda route: route.fulfill(body=html, content_type="text/html"))
    await page.click("#news a")
    await page.wait_for_selector("#news[complete]")
    await refresh(desk)
    assert await page.text_content("#news p") == "Page 2"


@pytest.mark.parametrize("htmx", [2, 4])
async def test_what_an_initializer_writes_stays_if_it_resembles_the_response(desk, page, htmx):
    await open_likes(desk, htmx)
    await page.evaluate("""() => void htmx.onLoad((row) => {
        if (row.id !== "row-1") return;
        row.querySelector("button").textContent = "LIKE";
        row.classList.add("tooltip");
    })""")
    html = ROW.format(1).replace("<b ", "<b data-tooltip ")
    await swap(desk, "#row-1", "outerHTML", html, by="POST")
    await desk.shows("2")
    assert await page.locator(".tooltip button").all_text_contents() == ["LIKE"]


@pytest.mark.parametrize("htmx", [2, 4])
async def test_a_fraction_that_an_initializer_writes_stays(desk, page, htmx):
    await open_likes(desk, htmx)
    await page.evaluate("""() => void htmx.onLoad((row) => {
        const { done, total } = row.dataset;
        if (done) row.querySelector("button").textContent = `${done}/${total}`;
    })""")
    html = ROW.format(1).replace("<li ", '<li data-done="3" data-total="5" ')
    await swap(desk, "#row-1", "outerHTML", html, by="POST")
    await desk.shows("2")
    assert await page.text_content("#row-1 button") == "3/5"
