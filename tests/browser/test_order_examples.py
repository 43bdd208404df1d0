"""The Django example."""

import pytest
from playwright.async_api import expect

from tests.browser.examples import TIMEOUT_MS

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]


@pytest.fixture(autouse=True)
def empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("DATABASE_URL", raising=False)
    monkeypatch.delenv("BROKER_URL", raising=False)
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)


async def check_shop(page, url, gateway):
    # Wait for the initial query, so that orders can only arrive through the stream.
    async with (
        page.expect_request("**/v1/stream?*") as stream,
        page.expect_response("**/orders"),
    ):
        await page.goto(url)
    for item, status in (("rope", 201), ("anchor", 409), ("<b>chart</b>", 201)):
        await page.get_by_label("Item").fill(item)
        async with page.expect_response("**/orders") as response:
            await page.get_by_role("button").click()
        assert (await response.value).status == status
    await expect(page.locator("li")).to_have_text(["rope", "<b>chart</b>"], timeout=TIMEOUT_MS)
    await page.reload()
    await expect(page.locator("li")).to_have_text(["rope", "<b>chart</b>"], timeout=TIMEOUT_MS)

    own = (await stream.value).url
    event = {"channel": own.partition("channel=")[2], "type": "order.placed"}
    published = await page.request.post(f"{gateway}/v1/publish", data=event)
    assert "access_denied" in await published.text()
    assert (await page.request.get(f"{gateway}/v1/stream?channel=customer:2")).status == 403
    await page.context.clear_cookies()
    assert (await page.request.get(own)).status == 401
