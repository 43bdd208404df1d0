"""A form that htmx has saved keeps updating, and a rejected one keeps its messages."""

import pytest

from tests.browser import htmx_desk
from tests.browser.htmx_desk import in_full_runs

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

desk = htmx_desk.desk
url = htmx_desk.url


SWAPS = {
    "list": ("?partial=forms", "#list", "innerHTML"),
    "form": ("?partial=form", "#form-1", "outerHTML"),
    "fields": ("?partial=fields", "#form-1", "innerHTML"),
}
each_swap = pytest.mark.parametrize("kind", ["list", *map(in_full_runs, ["form", "fields"])])


async def submit(desk, kind, title, error="note"):
    query, target, swap = SWAPS[kind]
    await desk.swap(f"{query}&error={error}", target, swap=swap, number=1, title=title)


@each_swap
async def test_a_saved_form_keeps_updating(desk, page, kind):
    await desk.open("editor")
    await desk.change({2: "fir"}, "?quietly")
    await submit(desk, kind, "oak")
    await desk.change({3: "yew"}, "?quietly")
    # No event follows the save, so the page has to ask by itself.
    await page.wait_for_function("refreshes > 1")
    await desk.change({1: "pine"})
    await desk.shows("pine", "fir", "yew")
    assert await page.input_value("#title-1") == "pine"
    await desk.has_stale_forms(0)


@each_swap
async def test_a_rejected_form_is_held_whole_until_it_is_reset(desk, page, kind):
    await desk.open("editor")
    await submit(desk, kind, "bad oak")
    await page.wait_for_function("refreshes > 1")
    await submit(desk, kind, "bad oak")  # the same values as the held form's
    await desk.change({1: "pine", 2: "fir"})
    await desk.shows("ash", "fir", "aspen")
    await desk.has_stale_forms(1)
    await desk.shows("Too bad", selector="em")
    assert await page.input_value("#title-1") == "bad oak"

    await page.evaluate("document.forms[0].reset()")
    await desk.shows("pine", "fir", "aspen")
    await desk.shows(selector="em")
    assert await page.input_value("#title-1") == "pine"


@pytest.mark.long
async def test_error_markup_holds_a_form_although_its_values_are_returned(desk, page):
    await desk.open("editor")
    await submit(desk, "list", "bad oak", error="is-invalid")
    await desk.change({1: "bad oak", 2: "fir"})
    await desk.shows("ash", "fir", "aspen")
    await desk.shows("Too bad", selector="em")
    await desk.has_stale_forms(1)
    await submit(desk, "list", "oak")
    await desk.change({3: "yew"})
    await desk.shows("oak", "fir", "yew")
    await desk.has_stale_forms(0)


@pytest.mark.long
async def test_a_rejected_form_around_a_block_keeps_its_messages(desk):
    await desk.open("enclosing")
    await desk.swap("?partial=first", "#form-1", number=1, title="bad oak")
    await desk.change({4: "fir"})
    await desk.shows("4", "Too bad", selector="h1, em")
    await desk.has_stale_forms(1)
