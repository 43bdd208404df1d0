"""Markup that keeps a block from working causes a warning, and the status `stopped`."""

import re

import pytest

from tests.browser import htmx_desk

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url


async def test_a_minifier_that_removes_comments_causes_a_warning(desk, page):
    async def minify(route):
        html = await (await route.fetch()).text()
        await route.fulfill(body=re.sub("<!--.*?-->", "", html), content_type="text/html")

    await desk.change({1: "ash"})
    await page.route("**/around", minify)
    async with page.expect_console_message(lambda message: "minifier" in message.text):
        await page.goto(f"{desk.url}/around")
    assert "comments" in desk.take_warning()
    await desk.has_status("stopped")


async def test_htmx_attributes_without_a_global_htmx_cause_one_warning(desk):
    await desk.open("lazy", htmx=None)
    await desk.change({1: "use hx-get=x"})
    await desk.shows("use hx-get=x", "elm", "aspen")
    assert desk.warnings == []
    await desk.change({2: "lazy", 3: "lazy"})
    await desk.shows("use hx-get=x", "lazy", "lazy")
    assert "window.htmx" in desk.take_warning()


async def test_a_block_that_splits_elements_causes_a_warning(desk):
    await desk.open("broken", htmx=None)
    assert "whole elements" in desk.take_warning()
    await desk.has_status("stopped")


async def test_a_template_without_a_body_is_stopped(desk):
    await desk.open("bodiless", htmx=None)
    assert "whole elements" in desk.take_warning()
    await desk.has_status("stopped")


async def test_a_template_without_a_body_stops_when_its_empty_block_fills(desk):
    await desk.change({1: ""})
    await desk.visit(f"{desk.url}/bodiless", None)
    await desk.has_status("live")
    await desk.change({1: "ash"})
    await desk.has_status("stopped")


async def test_a_split_block_is_live_if_an_outer_block_updates_it(desk):
    await desk.open("nested", htmx=None)
    await desk.change({1: "oak"})
    await desk.shows("oak")
    await desk.has_status("live")


async def test_a_block_that_only_a_partial_has_causes_a_warning(desk):
    await desk.open("around")
    await desk.swap("panel", "aside")
    await desk.change({1: "oak"})
    await desk.shows("oak", "elm", "aspen", "Panel", selector="b, p")
    assert "lacks it" in desk.take_warning()
    await desk.has_status("stopped")
    await desk.page.locator("aside").evaluate("aside => aside.replaceChildren()")
    await desk.has_status("live")
