"""A search in a block stays live or warns, and no other request is repeated."""

import pytest
from playwright.async_api import expect

from tests.browser import htmx_desk
from tests.browser.htmx_desk import TIMEOUT_MS, in_full_runs

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url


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
