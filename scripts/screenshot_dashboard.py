"""Take screenshots of the dashboard on two nodes under a generated load."""

from __future__ import annotations

import argparse
import asyncio
import itertools
import logging
import math
import tempfile
from pathlib import Path

import httpx
from playwright.async_api import Page, async_playwright

from tests.browser.conftest import ARGUMENTS, find_chromium
from tests.multinode.support import serve_node
from tests.support.redis_servers import redis_server
from tidegate import EventBus
from tidegate.events import Permanent, RawEvent

CHANNELS = ["orders", "prices", "orders", "room:1", "orders", "prices", "room:2"]
CONFIG = """
[events]
redis.url = "{}"
default_transport = "redis_stream"
transports.redis_stream.enabled = true
"""


async def generate_load(nodes: list[str]) -> None:
    http = httpx.AsyncClient(trust_env=False, timeout=60, limits=httpx.Limits())

    async def subscribe(node: str, channel: str) -> None:
        async with http.stream("GET", f"{node}/v1/stream", params={"channel": channel}) as stream:
            async for _ in stream.aiter_raw():
                pass

    async with http, asyncio.TaskGroup() as tasks:
        for n in itertools.count():
            node, channel = nodes[n % 2], CHANNELS[n % len(CHANNELS)]
            if n < 120:
                tasks.create_task(subscribe(node, channel))
            event = {"channel": channel, "type": "order.placed", "data": {"order": n}}
            await http.post(f"{node}/v1/publish", json=[event] * round(9 + 4 * math.sin(n / 14)))
            await asyncio.sleep(0.2)


async def capture(page: Page, folder: Path, name: str, width: int) -> None:
    await page.set_viewport_size({"width": width, "height": 720})
    for scheme in ("light", "dark"):
        await page.emulate_media(color_scheme=scheme)
        await asyncio.sleep(0.5)
        await page.screenshot(path=folder / f"{name}-{scheme}.png", full_page=True)


async def take_screenshots(nodes: list[str], config: Path, options: argparse.Namespace) -> None:
    bus = EventBus.from_config(config)

    @bus.on("order.placed", group="billing")
    async def charge() -> None:
        raise Permanent("the card was declined")

    async with bus, async_playwright() as playwright, asyncio.TaskGroup() as tasks:
        await bus.publish(RawEvent("order.placed", {"order": 1}))
        browser = await playwright.chromium.launch(executable_path=find_chromium(), args=ARGUMENTS)
        page = await browser.new_page()
        await page.goto(f"{nodes[0]}/dashboard")
        load = tasks.create_task(generate_load(nodes))
        await asyncio.sleep(34)
        await capture(page, options.output, "dashboard", 1280)
        for view in ("overview", "channels", "clients", "events") if options.all else ():
            await page.click(f"[href='#{view}']")
            if view == "channels":
                await page.get_by_role("button", name="Inspect").first.click()
            await capture(page, options.output, view, 1280)
            await capture(page, options.output, f"{view}-phone", 390)
        load.cancel()
        await browser.close()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", type=Path, default=Path(__file__).parents[1] / "docs/images")
    parser.add_argument("--all", action="store_true", help="every view, also at phone width")
    options = parser.parse_args()
    logging.getLogger("tidegate.events").setLevel(logging.CRITICAL)  # The handler fails by design.
    with redis_server() as redis, tempfile.TemporaryDirectory() as folder:
        config = Path(folder, "tidegate.toml")
        config.write_text(CONFIG.format(redis.url))
        arguments = redis.url, "--config", str(config)
        with (
            serve_node(*arguments, env={"TIDEGATE__GATEWAY__NODE": "node-1"}) as first,
            serve_node(*arguments, env={"TIDEGATE__GATEWAY__NODE": "node-2"}) as second,
        ):
            asyncio.run(take_screenshots([first, second], config, options))


if __name__ == "__main__":
    main()
