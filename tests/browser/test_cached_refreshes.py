"""A page notices a cached refresh, and takes nothing else for one."""

import re

import pytest

from tests.browser import htmx_desk

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url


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
