"""Rows that a page appends to a live list."""

import httpx
import pytest

from tests.browser import htmx_desk
from tests.browser.htmx_desk import in_full_runs

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url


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
