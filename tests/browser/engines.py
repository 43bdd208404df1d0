"""One interface to a tab of Chromium, Firefox or WebKit, for tests that run in all three."""

import asyncio
import json
import time
from contextlib import asynccontextmanager

from playwright.async_api import Error as PlaywrightError
from playwright.async_api import async_playwright

from tests.browser.conftest import ARGUMENTS, find_chromium
from tests.browser.webkitgtk import open_in_webkit

ENGINES = ["chromium", "firefox", "webkit"]
TIMEOUT = 60


class Tab:
    """Subclasses add `open`, `back`, `reload`, `type` and `close`."""

    def __init__(self, driver):
        self._driver = driver

    async def evaluate(self, expression):
        """Return the JSON value of an expression, or of its promise."""
        script = f"(async () => JSON.stringify([await ({expression})]))()"
        return json.loads(await self._driver.evaluate(script))[0]

    async def expect(self, expression, expected=True, seconds=TIMEOUT):
        """Wait until an expression has a value. It may throw until then, as in a navigation."""
        deadline = time.monotonic() + seconds
        while True:
            try:
                value = await self.evaluate(expression)
            except (AssertionError, PlaywrightError) as error:
                value = error
            if value == expected:
                return
            assert time.monotonic() < deadline, f"{expression} is {value!r}, not {expected!r}"
            await asyncio.sleep(0.05)

    async def open_tab(self, url):
        return type(self)(await self._driver.open_tab(url))

    async def open(self, url):
        await self._driver.open(url)

    async def type(self, text):
        await self._driver.type(text)


class ChromiumTab(Tab):
    async def open_tab(self, url):
        tab = ChromiumTab(await self._driver.context.new_page())
        await tab.open(url)
        return tab

    async def open(self, url):
        await self._driver.goto(url, timeout=TIMEOUT * 1000)

    async def back(self):
        await self._driver.go_back(timeout=TIMEOUT * 1000)

    async def reload(self):
        await self._driver.reload(timeout=TIMEOUT * 1000)

    async def type(self, text):
        await self._driver.keyboard.type(text)

    async def close(self):
        await self._driver.close()


class FirefoxTab(Tab):
    async def back(self):
        await self._driver.send("browsingContext.traverseHistory", delta=-1)

    async def reload(self):
        await self._driver.send("browsingContext.reload", wait="complete")

    async def close(self):
        await self._driver.send("browsingContext.close")


class WebKitTab(Tab):
    async def back(self):
        await self._driver.send("back")

    async def reload(self):
        await self._driver.send("refresh")

    async def close(self):
        await self._driver.close()


@asynccontextmanager
async def open_browser(engine, profile):
    """Yield a blank tab. `profile` is an empty directory."""
    if engine == "chromium":
        async with async_playwright() as playwright:
            program = find_chromium()
            browser = await playwright.chromium.launch(executable_path=program, args=ARGUMENTS)
            context = await browser.new_context()
            yield ChromiumTab(await context.new_page())
            await browser.close()
    elif engine == "firefox":
        from tests.browser.firefox import open_in_firefox  # `make test` lacks its package

        async with open_in_firefox("about:blank", profile) as driver:
            yield FirefoxTab(driver)
    else:
        async with open_in_webkit("about:blank", profile) as driver:
            yield WebKitTab(driver)
