"""Drives the system's Firefox through WebDriver BiDi. Playwright needs its own build of it."""

import asyncio
import itertools
import json
import os
import shutil
from contextlib import asynccontextmanager

from websockets.asyncio.client import connect

from tests.support.ports import free_port
from tests.support.servers import eventually

TIMEOUT = 120

_ids = itertools.count()


class Tab:
    """The tabs of a browser share one socket, so use one at a time."""

    def __init__(self, socket, context=None):
        self._socket = socket
        self._context = context

    async def open(self, url):
        await self.send("browsingContext.navigate", url=url, wait="complete")

    async def open_tab(self, url):
        context = (await self._send("browsingContext.create", type="window"))["context"]
        tab = Tab(self._socket, context)
        await tab.open(url)
        return tab

    async def evaluate(self, expression):
        """Return the value of an expression, or of its promise. It must be a primitive."""
        options = {"target": {"context": self._context}, "awaitPromise": True}
        reply = await self._send("script.evaluate", expression=expression, **options)
        assert reply["type"] == "success", reply
        return reply["result"].get("value")

    async def wait_for(self, selector):
        async with asyncio.timeout(TIMEOUT):
            while await self.evaluate(f"!document.querySelector({selector!r})"):  # noqa: ASYNC110
                await asyncio.sleep(0.1)

    async def type(self, text):
        keys = [{"type": kind, "value": key} for key in text for kind in ("keyDown", "keyUp")]
        actions = [{"type": "key", "id": "keyboard", "actions": keys}]
        await self.send("input.performActions", actions=actions)

    async def send(self, method, **params):
        """Send a command about this tab, such as "browsingContext.reload"."""
        return await self._send(method, context=self._context, **params)

    async def _send(self, method, **params):
        command = {"id": next(_ids), "method": method, "params": params}
        async with asyncio.timeout(TIMEOUT):
            await self._socket.send(json.dumps(command))
            reply = json.loads(await self._socket.recv())
        assert reply["type"] == "success", reply
        return reply["result"]


@asynccontextmanager
async def open_in_firefox(url, profile):
    """Yield a tab that shows `url`. `profile` is an empty directory."""
    program = shutil.which("firefox-esr") or shutil.which("firefox")
    assert program, "Firefox is not installed. Run scripts/bootstrap.sh firefox."
    # Without DNS, Firefox's background requests go nowhere.
    (profile / "user.js").write_text('user_pref("network.dns.disabled", true);')
    port, log = free_port(), profile / "output.log"
    with log.open("w") as output:
        process = await asyncio.create_subprocess_exec(
            program,
            "--headless",
            "--profile",
            profile,
            f"--remote-debugging-port={port}",
            env=os.environ | {"HOME": str(profile)},
            stdout=output,
            stderr=output,
        )
    try:
        await eventually(lambda: "BiDi listening" in log.read_text(), TIMEOUT)
        address = f"ws://127.0.0.1:{port}/session"
        async with connect(address, proxy=None, open_timeout=TIMEOUT, ping_interval=None) as socket:
            browser = Tab(socket)
            await browser._send("session.new", capabilities={})
            yield await browser.open_tab(url)
    finally:
        process.terminate()
        await asyncio.wait_for(process.wait(), TIMEOUT)
