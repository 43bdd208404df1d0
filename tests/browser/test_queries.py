"""A live query's page in Chromium, and `patch`."""

import asyncio

import pytest
from playwright.async_api import expect
from starlette.applications import Starlette

from tests.live.auction_site import serve_auctions
from tests.live.bidding import bid_through_faults, do, read_lots
from tests.live.helpers import on_postgres
from tests.support.servers import serve_app
from tidegate.web import build_patch_route

pytestmark = pytest.mark.anyio


@on_postgres
@pytest.mark.timeout(240)
async def test_every_tab_ends_equal_to_the_database(page, database_url):
    with serve_auctions("fastapi", database_url) as site:
        tabs = [page, *[await page.context.new_page() for _ in range(4)]]  # one gets no slot
        for tab in tabs:
            await tab.goto(site.url)
            await expect(tab.locator("li")).to_have_count(30, timeout=60_000)
        await page.evaluate("lots.firstChild.classList.add('marked')")
        await asyncio.to_thread(bid_through_faults, site, lambda: None)
        await asyncio.to_thread(do, site, "bid")
        prices = [str(lot["price"]) for lot in read_lots(database_url, 0)]
        for tab in tabs:
            await expect(tab.locator("li")).to_have_text(prices, timeout=90_000)
        await expect(page.locator("#lot-0")).to_have_class("marked")


async def test_patch_holds_an_edited_form_until_it_is_reset(page):
    def render(version):
        fields = f'<input type="hidden" name="v" value="{version}"><input name="bid">'
        return f"<tr><td><b>{version}</b></td><td><form>{fields}</form></td></tr>"

    with serve_app(Starlette(routes=[build_patch_route()])) as url:
        await page.goto(f"{url}/patch.js")
        await page.set_content(f'<table><tbody id="rows">{render(1)}</tbody></table>')
        patch = "async (html) => (await import('/patch.js')).patch(rows, html).length"
        await page.fill("[name=bid]", "12")
        assert await page.evaluate(patch, render(2)) == 0
        await expect(page.locator("tr b")).to_have_text("2")
        submitted = "`${new URLSearchParams(new FormData(document.forms[0]))}`"
        assert await page.evaluate(submitted) == "v=1&bid=12"
        await page.evaluate("document.forms[0].reset()")
        await expect(page.locator("[name=v]")).to_have_value("2")
        assert await page.evaluate(patch, render(2) + "<tr><td>New</td></tr>") == 1
