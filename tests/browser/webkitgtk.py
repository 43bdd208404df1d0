"""Drives the system's WebKit, Safari's engine, through WebDriver. Playwright needs its own build.

Unlike Playwright's Chromium, this browser has its back/forward cache on.
"""

import asyncio
import os
import shutil
import signal
from contextlib import asynccontextmanager, suppress

import httpx

from tests.support.ports import free_port

TIMEOUT = 120
SETTINGS = {
    "LC_ALL": "C",  # with C.UTF-8, navigator.language is "C", which Intl rejects
    "NO_AT_BRIDGE": "1",
    "WEBKIT_DISABLE_COMPOSITING_MODE": "1",
    "no_proxy": "*",
}


class Tab:
    """The tabs of a browser share one session, so use one at a time."""

    def __init__(self, session, handle):
        self._session, self._handle = session, handle

    async def open(self, url):
        await self.send("url", url=url)

    async def open_tab(self, url):
        tab = Tab(self._session, (await self.send("window/new", type="window"))["handle"])
        await tab.open(url)
        return tab

    async def evaluate(self, expression):
        """Return the value of an expression, or what its promise resolves to."""
        return await self.send("execute/sync", script=f"return ({expression})", args=[])

    async def wait_until(self, condition, seconds=TIMEOUT):
        async with asyncio.timeout(seconds):
            while not await self.evaluate(f"!!({condition})"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def wait_for(self, selector):
        await self.wait_until(f"document.querySelector({selector!r})")

    async def type(self, text):
        keys = [{"type": kind, "value": key} for key in text for kind in ("keyDown", "keyUp")]
        await self.send("actions", actions=[{"type": "key", "id": "keyboard", "actions": keys}])

    async def close(self):
        await _post(self._session, "window", handle=self._handle)
        (await self._session.delete("window")).raise_for_status()

    async def send(self, command, **params):
        """Send a WebDriver command, such as "back" or "refresh"."""
        await _post(self._session, "window", handle=self._handle)
        return await _post(self._session, command, **params)


async def _post(client, path, **params):
    response = await client.post(path, json=params)
    assert response.is_success, response.text
    return response.json()["value"]


@asynccontextmanager
async def open_in_webkit(url, profile):
    """Yield a tab that shows `url`. `profile` is an empty directory."""
    programs = [shutil.which(name) for name in ("xvfb-run", "WebKitWebDriver")]
    assert all(programs), "WebKit is not installed. Run scripts/bootstrap.sh webkit."
    port = free_port()
    with (profile / "output.log").open("w") as output:
        process = await asyncio.create_subprocess_exec(
            programs[0],
            "-a",
            programs[1],
            "--host=127.0.0.1",
            f"--port={port}",
            env=os.environ | SETTINGS | {"HOME": str(profile), "TMPDIR": str(profile)},
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
    try:
        address = f"http://127.0.0.1:{port}/session"
        transport = httpx.AsyncHTTPTransport(retries=8)  # until the driver listens
        async with httpx.AsyncClient(transport=transport, timeout=TIMEOUT) as session:
            started = await _post(session, address, capabilities={})
            session.base_url = f"{address}/{started['sessionId']}"
            tab = Tab(session, (await session.get("window")).json()["value"])
            await tab.open(url)
            yield tab
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)  # Xvfb, the driver and the browser
        await asyncio.wait_for(process.wait(), TIMEOUT)
